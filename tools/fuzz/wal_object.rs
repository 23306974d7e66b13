//! WAL objects and stream checkpoints, as a follower or a recovering leader downloads them.

use bytes::Bytes;
use sakia_protocol::batch::{BatchBuilder, Compression, NewRecord, TimestampSource, headers};
use sakia_protocol::ids::{LeaderEpoch, Offset};
use sakia_remote::FrozenObject;
use sakia_remote::testing::{identity, joined, key, plan, range, space};
use sakia_remote::wal::compress::compress_plan;
use sakia_remote::wal::get::check_slice;
use sakia_remote::wal::object::{MAGIC, SliceHeader, read_head};
use sakia_remote::wal::object_ack::stream_checkpoint::{self, Checkpoint, LastSlice, LogState};
use sakia_remote::wal::pack::ReadyRange;

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    for compression in [Compression::None, Compression::Lz4, Compression::Zstd] {
        let template = range(key(2, 1), 10..11, 0);
        let mut builder = BatchBuilder::new(Compression::None);
        builder.push(NewRecord { value: Some(&[7; 2000]), ..NewRecord::default() });
        let bytes =
            builder.build().place(template.base, template.leader_epoch, TimestampSource::FromRecords).to_bytes();
        let compressible = ReadyRange { compression, crc32c: crc32c::crc32c(&bytes), bytes, ..template };
        let mut plan = plan(vec![range(key(1, 0), 0..2, 10), compressible]);
        compress_plan(&mut plan);
        seeds.push(joined(&FrozenObject::new(&space(), identity(1), plan)).to_vec());
    }
    let mut checkpoint = Checkpoint::default();
    let end = Offset::new(9);
    let epochs = vec![(LeaderEpoch::ZERO, Offset::ZERO)];
    checkpoint.last.insert(key(1, 0), LastSlice { object: 3, end });
    checkpoint.logs.insert(key(1, 0), LogState { end, start: Offset::ZERO, epochs, producers: Bytes::new() });
    seeds.push(stream_checkpoint::encode(&checkpoint).to_vec());
    seeds
}

pub(crate) fn run(input: &[u8]) -> bool {
    if input.starts_with(MAGIC) { read_object(input.to_vec()).is_some() } else { read_checkpoint(input).is_some() }
}

fn read_object(mut bytes: Vec<u8>) -> Option<()> {
    let manifest_length = u32::from_le_bytes(*bytes.get(12..)?.first_chunk()?);
    let manifest_crc = crc32c::crc32c(bytes.get(32..)?.get(..usize::try_from(manifest_length).unwrap())?);
    bytes[16..20].copy_from_slice(&manifest_crc.to_le_bytes());
    let prelude_crc = crc32c::crc32c(&bytes[..28]);
    bytes[28..32].copy_from_slice(&prelude_crc.to_le_bytes());

    let bytes = Bytes::from(bytes);
    for (index, header) in read_head(&bytes).ok()?.to_head().slices.into_iter().enumerate() {
        let stored = bytes.get(usize::try_from(header.start).unwrap()..usize::try_from(header.end).unwrap())?;
        let header = SliceHeader { crc32c: crc32c::crc32c(stored), ..header };
        let slice = check_slice(index, header, bytes.slice_ref(stored)).ok()?;
        // A follower relies on the manifest to describe the batches that it appends.
        for batch in headers(&slice.bytes) {
            assert_eq!(batch.header.leader_epoch, Some(header.leader_epoch));
            assert!(header.base <= batch.header.base_offset && batch.header.next_offset() <= header.next);
        }
    }
    Some(())
}

fn read_checkpoint(input: &[u8]) -> Option<()> {
    let (body, _) = input.split_last_chunk::<4>()?;
    let checkpoint = stream_checkpoint::decode(&[body, &crc32c::crc32c(body).to_be_bytes()].concat())?;
    assert_eq!(stream_checkpoint::decode(&stream_checkpoint::encode(&checkpoint)), Some(checkpoint));
    Some(())
}
