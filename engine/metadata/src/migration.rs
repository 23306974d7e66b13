//! Reads topics in the *early layout* of level 1, which lacks [`TopicImage::was_tiering_disabled`].
//!
//! Both layouts call themselves version 1, so the bytes after a topic's configs have to tell them apart:
//!
//! ```text
//! byte      0     1   2   3   4   5   6   7   8
//! early     partition count   replica count   broker ID...
//! current   flag  partition count   replica count
//! ```
//! The replica count is that of the first partition. A topic has at least one partition, and a partition has fewer than
//! 256 replicas but at least one. Byte 7 is therefore never zero in the early layout, and always in the current one.
//!
//! [`TopicImage::was_tiering_disabled`]: crate::image::TopicImage::was_tiering_disabled

use sakia_protocol::binary::{Cursor, DecodeError};

use crate::image::{Configs, TIERED};

/// Reads the flag that follows a topic's `configs`, or derives it from them in the early layout.
pub(crate) fn take_was_tiering_disabled(input: &mut Cursor<'_>, configs: &Configs) -> Result<bool, DecodeError> {
    let rest = input.rest();
    *input = Cursor::new(rest);
    let is_early = matches!(Cursor::new(rest).read::<(u32, u32)>(), Ok((1..0x100_0000, 1..0x100)));
    if !is_early {
        return input.read();
    }
    // Early builds disabled tiering only together with this key, and took it as the sign that segments may remain.
    let is_true = |key: &str| configs.get(key).is_some_and(|value| value.trim().eq_ignore_ascii_case("true"));
    Ok(is_true("remote.log.delete.on.disable") && !is_true(TIERED))
}

#[cfg(test)]
mod tests {
    use sakia_protocol::binary::{decode, encode};
    use sakia_protocol::ids::{BrokerId, TopicId};

    use super::*;
    use crate::image::{PartitionImage, TopicImage};

    fn topic(partitions: usize, replicas: Vec<BrokerId>) -> TopicImage {
        TopicImage::new(TopicId::ZERO, "orders", vec![PartitionImage::new(replicas); partitions])
    }

    fn encode_early(topic: &TopicImage) -> Vec<u8> {
        [encode(&topic.id), encode(&topic.name), encode(&topic.configs), encode(&topic.partitions)].concat()
    }

    #[test]
    fn layouts_are_told_apart_whatever_the_counts_and_broker_ids() {
        for partitions in [1, 2, 255, 256, 257, 512] {
            for (first, count) in [(0, 1), (1, 3), (0x100_0000, 1), (i32::MAX - 255, 255)] {
                let mut topic = topic(partitions, (first..first + count).map(BrokerId::new).collect());
                assert_eq!(decode(&encode_early(&topic)).as_ref(), Ok(&topic));
                for flag in [false, true] {
                    topic.was_tiering_disabled = flag;
                    assert_eq!(decode(&encode(&topic)).as_ref(), Ok(&topic));
                }
            }
        }
    }

    #[test]
    fn early_topic_whose_tiering_was_disabled_may_still_have_remote_segments() {
        for (tiered, delete_on_disable, expected) in [
            (Some("false"), Some("true"), true),
            (None, Some(" TRUE"), true),
            (Some("true"), Some("true"), false),
            (Some("false"), Some("false"), false),
            (None, None, false),
        ] {
            let mut topic = topic(1, vec![BrokerId::new(1)]);
            for (key, value) in [(TIERED, tiered), ("remote.log.delete.on.disable", delete_on_disable)] {
                topic.configs.extend(value.map(|value| (key.to_owned(), value.to_owned())));
            }
            let decoded: TopicImage = decode(&encode_early(&topic)).unwrap();
            assert_eq!(decoded.was_tiering_disabled, expected, "{:?}", topic.configs);
        }
    }
}
