//! The configs that make a topic a copy of one in another cluster. See docs/design/mirror.md.

/// The name of the topic key whose value is a [`MirrorState`].
pub const MIRROR_STATE: &str = "mirror.state";

/// The name of the topic key that identifies the source of a mirrored topic.
pub const MIRROR_SOURCE: &str = "mirror.source";

/// Who may append to a topic.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum MirrorState {
    /// Producers and transaction coordinators, as in any topic.
    #[default]
    None,
    /// Only a mirror, so that every offset is that of the source.
    Mirroring,
    /// Only markers, which end the transactions that the source has left open.
    Promoting,
}

impl MirrorState {
    pub(crate) const NAMES: &[&str] = &[Self::None.name(), Self::Mirroring.name(), Self::Promoting.name()];

    pub const fn name(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Mirroring => "mirroring",
            Self::Promoting => "promoting",
        }
    }

    /// Parses a value that the controller has validated. A missing value is [`Self::None`].
    pub fn from_value(value: Option<&str>) -> Self {
        let is_named = |state: &Self| value.is_some_and(|value| value.trim().eq_ignore_ascii_case(state.name()));
        [Self::Mirroring, Self::Promoting].into_iter().find(is_named).unwrap_or_default()
    }

    /// Returns whether an existing topic may change to `next`. No topic starts to mirror after its creation, because
    /// it may have records of its own, and none skips the promotion.
    pub fn can_change_to(self, next: Self) -> bool {
        self == next || matches!((self, next), (Self::Mirroring, Self::Promoting) | (Self::Promoting, Self::None))
    }
}
