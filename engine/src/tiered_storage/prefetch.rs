//! What a reader of the slow store will ask for next, begun before it asks.
//!
//! Path: somebody reads one part after another (`tier`) → those behind it, of this segment and of the next ones, are on their way
//! (`crate::tiered_storage::read_cache`).
//! Always: at the end of a segment as many are under way as in its middle, else each segment would cost round trips that nothing hides.
//! Who reads here and there pays for what it asked for alone.

use sakia_protocol::ids::Offset;
use sakia_remote::tier::Contents;

use crate::partition::Partition;
use crate::tiered_storage::Tiered;
use crate::tiered_storage::limits::TIER_PARTS_AHEAD;
use crate::tiered_storage::metadata_topic::ShardTier;
use crate::tiered_storage::read_cache::{PartPlace, Payer};

impl Partition {
    /// Begins to read what lies behind a part, if what lies before it was read, too. The log goes on at `next` in other segments.
    pub(crate) fn read_tier_ahead(&self, tier: &ShardTier, payer: &Payer, place: PartPlace<'_>, next: Offset) {
        if !self.is_read_on(tier, place) {
            return;
        }
        let begin = |tiered: &Tiered, contents: &Contents, first: usize, ahead: usize| {
            let numbers = first..contents.parts.len();
            for number in numbers.clone().take(TIER_PARTS_AHEAD.saturating_sub(ahead)) {
                tier.reads.begin_part(PartPlace { key: &self.key, tiered, contents, number }, payer);
            }
            ahead + numbers.len()
        };
        let mut ahead = begin(place.tiered, place.contents, place.number + 1, 0);
        let mut next = next;
        // Which parts a segment has must be known before they can be asked for: so it is asked for twice as early.
        while ahead < 2 * TIER_PARTS_AHEAD && next < self.log.local_start() {
            let found = self.log.with_epochs(|epochs| self.tier.borrow().at(next, epochs));
            let Some((tiered, end)) = found else { return };
            ahead = match tier.reads.begin_contents(&self.key, &tiered, payer) {
                Some(contents) => begin(&tiered, &contents, 0, ahead),
                None => ahead + 1,
            };
            next = end;
        }
    }

    /// Whether the part before this one is in memory; before the first of a segment, anything of the one before that.
    fn is_read_on(&self, tier: &ShardTier, PartPlace { tiered, number, .. }: PartPlace<'_>) -> bool {
        if number > 0 {
            return tier.reads.holds_part(tiered, number - 1);
        }
        let Some(last) = tiered.segment.base.previous() else { return false };
        let before = self.log.with_epochs(|epochs| self.tier.borrow().at(last, epochs));
        before.is_some_and(|(before, _)| tier.reads.holds_contents(&before))
    }
}
