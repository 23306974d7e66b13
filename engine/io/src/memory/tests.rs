use usize_cast::IntoUsize;

use super::*;

#[test]
fn lease_is_unchanged_by_later_appends() {
    let arena = Arena::new(1 << 20);
    let mut writer = arena.chunk(2 * BLOCK).unwrap();
    assert_eq!(writer.append(b"first"), Some(0..5));
    let lease = writer.lease(0..5);
    assert_eq!(writer.append_parts(&[b"sec", b"ond"]), Some(5..11));
    assert_eq!(&lease[..], b"first");
    assert_eq!(&writer.lease(3..8)[..], b"stsec");
    let elsewhere = std::thread::spawn(move || lease.to_vec());
    assert_eq!(elsewhere.join().unwrap(), b"first");
}

#[test]
fn block_lease_is_zero_padded_in_reused_memory() {
    let arena = Arena::new(1 << 20);
    let mut used = arena.chunk(4 * BLOCK).unwrap();
    used.append(&[0xff; 4 * BLOCK]).unwrap();
    drop(used);
    let mut writer = arena.chunk(4 * BLOCK).unwrap();
    writer.append(&[1; BLOCK + 10]).unwrap();
    let blocks = writer.blocks(BLOCK + 2..BLOCK + 5);
    assert_eq!((blocks.start(), blocks.len()), (BLOCK, BLOCK));
    let mut expected = vec![1; 10];
    expected.resize(BLOCK, 0);
    assert_eq!(blocks.copy_now(), expected);
    writer.append(&[2; 20]).unwrap();
    expected[10..30].fill(2);
    assert_eq!(blocks.copy_now(), expected, "block lease sees later appends to its last block");
    assert_eq!(writer.blocks(0..BLOCK + 30).len(), 2 * BLOCK);
}

#[test]
fn append_beyond_capacity_writes_nothing() {
    let arena = Arena::new(1 << 20);
    let mut writer = arena.chunk(BLOCK).unwrap();
    writer.append(&[7; 4000]).unwrap();
    assert_eq!(writer.append(&[8; 97]), None);
    assert_eq!((writer.filled(), writer.remaining()), (4000, 96));
    assert_eq!(writer.append(&[8; 96]), Some(4000..4096));
    assert_eq!(writer.append(&[]), Some(4096..4096));
}

#[test]
#[should_panic(expected = "is not filled yet")]
fn leasing_unfilled_bytes_panics() {
    let arena = Arena::new(1 << 20);
    let mut writer = arena.chunk(BLOCK).unwrap();
    writer.append(b"x").unwrap();
    writer.lease(0..2);
}

#[test]
fn budget_is_released_when_last_lease_drops() {
    let arena = Arena::new(4 * BLOCK);
    let mut writer = arena.chunk(3 * BLOCK).unwrap();
    assert_eq!(arena.in_use(), 4 * BLOCK);
    let full = arena.chunk(BLOCK).err().unwrap();
    assert_eq!(full, ArenaFull { budget: 4 * BLOCK, in_use: 4 * BLOCK, requested: BLOCK });
    writer.append(b"kept").unwrap();
    let lease = writer.lease(0..4);
    assert!(writer.is_shared());
    drop(writer);
    assert_eq!(arena.in_use(), 4 * BLOCK);
    drop(lease);
    assert_eq!(arena.in_use(), 0);
}

#[test]
fn allocations_are_aligned_disjoint_and_coalesce() {
    let arena = Arena::new(64 << 20);
    let mut state: u64 = 7;
    let mut next = |below: usize| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (state >> 33).into_usize() % below
    };
    let mut kept: Vec<(ChunkWriter, u8)> = Vec::new();
    for round in 0..4000_usize {
        if next(3) > 0 {
            let size = [4, 64, 300, 700][next(4)];
            let len = BLOCK * (1 + next(size));
            if let Ok(mut writer) = arena.chunk(len) {
                let mark = u8::try_from(round % 251).unwrap();
                writer.append(&vec![mark; len]).unwrap();
                assert!(writer.blocks(0..1).address().addr().is_multiple_of(BLOCK));
                kept.push((writer, mark));
            }
        } else if !kept.is_empty() {
            let (writer, mark) = kept.swap_remove(next(kept.len()));
            assert!(writer.lease(0..writer.filled()).iter().all(|byte| *byte == mark));
        }
    }
    drop(kept);
    assert_eq!(arena.in_use(), 0);
    let state = arena.0.lock();
    assert!(state.free[..ORDERS - 1].iter().all(BTreeSet::is_empty), "all buddies are coalesced");
    assert!(state.regions.len() <= FREE_REGIONS_MAX);
}

#[test]
fn read_buffer_exposes_only_filled_bytes() {
    let arena = Arena::new(BLOCK);
    let mut first = ReadBuffer::new(&arena, BLOCK);
    let beyond_the_budget = ReadBuffer::new(&arena, 8 * BLOCK);
    assert_eq!(beyond_the_budget.capacity(), 8 * BLOCK);
    first.put(b"abc");
    first.put(b"def");
    assert_eq!(&first.freeze()[..], b"abcdef");
    assert!(beyond_the_budget.freeze().is_empty());
    assert_eq!(arena.in_use(), 0);
}

#[test]
fn last_block_is_copied_to_bounce_buffer() {
    let arena = Arena::new(1 << 20);
    let mut writer = arena.chunk(2 * BLOCK).unwrap();
    writer.append(&[3; BLOCK + 1]).unwrap();
    let mut blocks = writer.blocks(0..BLOCK + 1);
    let bounce = blocks.take_last_block(&arena);
    writer.append(&[4; 5]).unwrap();
    assert_eq!(blocks.len(), BLOCK);
    assert_eq!(bounce.as_ref()[..3], [3, 0, 0]);
    assert_eq!(bounce.filled(), BLOCK);
}

#[test]
fn read_buffers_beyond_budget_allocate_outside_arena() {
    let arena = Arena::new(BLOCK);
    for len in [2 * BLOCK, MAPPED_BYTES_MIN - BLOCK, MAPPED_BYTES_MIN, 3 * MAPPED_BYTES_MIN] {
        let mut read = ReadBuffer::new(&arena, len);
        assert_eq!((read.capacity(), read.memory.span.address.as_ptr().addr() % BLOCK), (len, 0));
        read.put(&vec![7; len]);
        let bytes = read.freeze();
        let tail = bytes.slice(len - 1..);
        drop(bytes);
        assert_eq!((&tail[..], arena.in_use()), (&[7][..], 0));
    }
}

#[test]
fn spare_regions_are_reused_and_released_once_they_stay_unused() {
    let arena = Arena::with_spare(100 * REGION, 30 * REGION);
    let use_regions = |count| drop((0..count).map(|_| arena.chunk(REGION).unwrap()).collect::<Vec<_>>());
    let mapped = || arena.0.lock().regions.len();
    let trim_at = |periods: u32| {
        arena.trim(Instant::START + SPARE_TIMEOUT * periods, usize::MAX);
        (arena.spare_bytes() > 0, mapped())
    };
    use_regions(40);
    assert_eq!(trim_at(1), (true, 30));
    use_regions(20);
    assert_eq!(trim_at(1), (true, 30));
    assert_eq!(trim_at(2), (true, 20));
    assert_eq!(trim_at(3), (false, FREE_REGIONS_MAX));
}

#[test]
fn spare_memory_above_a_lowered_limit_is_returned_at_once() {
    let arena = Arena::with_spare(100 * REGION, 100 * REGION);
    let _held = arena.chunk(REGION).unwrap();
    drop((0..90).map(|_| arena.chunk(REGION).unwrap()).collect::<Vec<_>>());
    arena.trim(Instant::START, 20 * REGION);
    assert_eq!(arena.0.lock().mapped_bytes, 20 * REGION);
}

#[test]
fn large_chunk_replaces_spare_regions_at_the_budget() {
    let arena = Arena::with_spare(20 * REGION, 20 * REGION);
    drop((0..18).map(|_| arena.chunk(REGION).unwrap()).collect::<Vec<_>>());
    let _large = arena.chunk(15 * REGION).unwrap();
    assert_eq!(arena.0.lock().mapped_bytes, 20 * REGION);
}

#[test]
fn prefaulted_arena_has_resident_regions_ready_in_proportion_to_its_use_and_within_its_budget() {
    start_prefault_thread().unwrap();
    let ready_regions = |arena: &Arena| {
        let deadline = std::time::Instant::now() + std::time::Duration::from_secs(30);
        while arena.0.lock().prefaults_pending != Some(0) {
            assert!(std::time::Instant::now() < deadline, "the regions were not delivered");
            std::thread::yield_now();
        }
        let ready = arena.0.lock().free[ORDERS - 1].clone();
        for &address in &ready {
            let mut pages = [0_u8; REGION / BLOCK];
            // SAFETY: `pages` has a byte for each page of the region, which is mapped.
            unsafe { libc::mincore(std::ptr::with_exposed_provenance_mut(address), REGION, pages.as_mut_ptr()) };
            assert_eq!(pages[0] & 1, 1, "the region is not resident");
        }
        ready.len()
    };
    let arena = Arena::new(8 * REGION).prefaulted();
    let mut chunks = Vec::new();
    let mut ready = vec![ready_regions(&arena)];
    for _ in 0..8 {
        chunks.push(arena.chunk(REGION).unwrap());
        ready.push(ready_regions(&arena));
    }
    assert_eq!(ready, [1, 2, 4, 4, 4, 3, 2, 1, 0]);
}
