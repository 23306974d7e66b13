//! Handles the APIs of share groups (KIP-932). See docs/design/share-groups.md.
//!
//! | Module | Requests | Handled by |
//! | --- | --- | --- |
//! | `groups` | Heartbeats, descriptions, and the APIs for offsets | The group coordinator |
//! | `fetch` | ShareFetch and ShareAcknowledge | The leaders of the partitions |
//! | `state` | The requests of other brokers for the stored state | The share coordinator |

pub(super) mod fetch;
mod fetch_request;
pub(super) mod groups;
pub(super) mod state;
