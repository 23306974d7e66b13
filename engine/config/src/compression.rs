//! The codec and the level with which a topic stores record batches.

use sakia_protocol::batch::{Compression, CompressionLevel};

use crate::ConfigError;
use crate::values::invalid;

/// The `compression.*` keys of a topic.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct TopicCompressionConfig {
    /// `compression.type`. `None` means `producer`.
    pub(crate) codec: Option<Compression>,
    /// `compression.gzip.level`.
    pub(crate) gzip_level: i32,
    /// `compression.lz4.level`.
    pub(crate) lz4_level: i32,
    /// `compression.zstd.level`.
    pub(crate) zstd_level: i32,
}

impl TopicCompressionConfig {
    /// Returns the codec and level to which the leader converts batches, or `None` if it keeps the producer's codec.
    pub fn target(&self) -> Option<CompressionLevel> {
        let codec = self.codec?;
        let level = match codec {
            Compression::Gzip => self.gzip_level,
            Compression::Lz4 => self.lz4_level,
            Compression::Zstd => self.zstd_level,
            Compression::None | Compression::Snappy => return Some(CompressionLevel::default_for(codec)),
        };
        Some(CompressionLevel { codec, level })
    }

    /// Rejects the one gzip level that is within the key's range but not valid.
    pub(crate) fn validate(&self) -> Result<(), ConfigError> {
        if self.gzip_level == 0 {
            return Err(invalid("compression.gzip.level", "0", "must be between 1 and 9, or -1 for the default level"));
        }
        Ok(())
    }
}
