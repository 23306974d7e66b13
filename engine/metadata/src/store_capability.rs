//! TODO

/// Name of the feature.
pub const CONFIRMING_FEATURE: &str = "sakia.gapless";

/// What buckets may confirm.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Confirms {
    /// Nothing: it does not create atomically, or that is not known yet.
    Nothing,
    /// Topics of several replicas: one lies in a single zone, and may be lost with it.
    WithReplicas,
    /// Any topic.
    Alone,
}

impl Confirms {
    /// The level of the feature that says so.
    #[must_use]
    pub fn level(self) -> i16 {
        match self {
            Self::Nothing => 0,
            Self::WithReplicas => 1,
            Self::Alone => 2,
        }
    }
}

/// The level that a topic of so many replicas needs of each broker that holds it.
#[must_use]
pub fn level_needed(replicas: usize) -> i16 {
    if replicas > 1 { Confirms::WithReplicas.level() } else { Confirms::Alone.level() }
}
