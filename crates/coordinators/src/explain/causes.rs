//! Groups the partitions by the causes that the `rules` give them.

use std::collections::BTreeMap;

use timberline_state::groups::core::api::GroupPhase;

use super::rules::{Case, Cause, GROUP_RULES};
use super::{Evidence, PartitionEvidence};

/// A hot partition receives at least this multiple of the traffic of any other.
const HOT_FACTOR: f64 = 3.0;

impl Evidence {
    /// Whether a partition has received far more records than each of its topic's other partitions
    /// since its first unread record.
    pub(super) fn is_hot(&self, hot: &PartitionEvidence) -> bool {
        let others = (self.partitions.iter())
            .filter(|other| other.topic == hot.topic && other.number != hot.number);
        let is_cooler = |other: &PartitionEvidence| {
            let (received, unread) = (
                other.received_within(hot.delay(), self.now),
                hot.position.unread as f64,
            );
            // The backlog may be older than the other partition, or than a change of the keys.
            let rates = other.write_rate().zip(hot.write_rate());
            let is_counted = unread >= HOT_FACTOR * received
                && rates.is_none_or(|(other, hot)| hot >= 2.0 * other);
            // Without a count for that whole time, the recent rate must account for the backlog.
            let is_measured = rates.is_some_and(|(other, rate)| {
                rate >= HOT_FACTOR * other && 2.0 * rate * hot.delay().as_secs_f64() >= unread
            });
            other.error.is_none() && (is_counted || is_measured)
        };
        !hot.has_unread_siblings
            && others.clone().next().is_some()
            && others.into_iter().all(is_cooler)
    }

    /// Groups the affected partitions by cause, highest lag first.
    pub(super) fn causes(&self) -> BTreeMap<Cause, Vec<&PartitionEvidence>> {
        if self.phase == GroupPhase::Damaged {
            return BTreeMap::from([(Cause::GroupDamaged, Vec::new())]);
        }
        let mut partitions: Vec<_> = self
            .partitions
            .iter()
            // A wrong offset loses records whether or not a member waits for them now.
            .filter(|partition| {
                !self.is_unsubscribed(partition)
                    || partition.lost_from().is_some()
                    || partition.error.is_none() && partition.is_beyond_end()
            })
            .collect();
        partitions.sort_by_key(|partition| std::cmp::Reverse(partition.position.unread));
        let working = partitions.iter().filter(|partition| {
            self.lags(partition) && self.advances(partition) && partition.read_rate().is_some()
        });
        let busy = working.filter_map(|partition| partition.owner).collect();
        let denials: Vec<_> = self.denials().collect();
        let mut causes = BTreeMap::<_, Vec<_>>::new();
        for partition in partitions {
            let blocked = self
                .blocking_producer(partition)
                .map(Cause::OpenTransaction);
            let case = Case {
                group: self,
                partition,
                busy: &busy,
                denials: &denials,
            };
            for cause in blocked.into_iter().chain(case.cause()) {
                causes.entry(cause).or_default().push(partition);
            }
        }
        for (cause, _) in GROUP_RULES.iter().filter(|(_, applies)| applies(self)) {
            causes.entry(*cause).or_default();
        }
        if causes.keys().any(|cause| cause.explains_rebalances()) {
            causes.remove(&Cause::Rebalances);
        }
        if let Some(mut slow) = causes.remove(&Cause::SlowConsumers) {
            let worst = slow[0];
            if self.is_hot(worst) {
                // The hot partition also delays the other partitions of its consumer, but does not
                // explain a backlog that exceeds its own.
                slow.remove(0);
                let shared = slow.iter().filter(|other| other.owner == worst.owner);
                if shared.map(|other| other.position.unread).sum::<i64>() < worst.position.unread {
                    slow.retain(|other| other.owner != worst.owner);
                }
                causes.insert(Cause::HotPartition, vec![worst]);
            }
            causes.extend((!slow.is_empty()).then_some((Cause::SlowConsumers, slow)));
        }
        causes
    }
}
