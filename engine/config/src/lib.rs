//! Settings of a process: every key is declared once, in `table.rs`, with type, unit, default, range and effect.
//!
//! Path: from `server.properties` (a map of texts) to `Settings` (typed values) at start. A key in no table is refused
//! with the nearest name; a key that Kafka knows and Sakia cannot use is accepted with a warning or refused with the
//! reason, as `unused.rs` says. `docs/SETTINGS.md` is printed from the same tables.

mod broker;
pub mod internal_topics;
mod table;
mod tier;
mod topic;
mod unused;
mod values;
mod voters;
mod wal;

pub use broker::{Listener, Role, Settings};
pub use table::{BROKER, Kind, PUTS_IN_FLIGHT_MAX, Setting, TOPIC, find, markdown};
pub use tier::{QuotaSettings, TierSettings};
pub use topic::{CleanupPolicy, Local, RetentionLimits, TopicSettings};
pub use values::{SettingsError, Values, Warning};
pub use voters::Voter;
pub use wal::{WalSettings, prices};
