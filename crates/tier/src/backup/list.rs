//! The order of a cluster's restore points, and the choice of one by time or number.
//!
//! **Invariant.** A time never selects a point that a rollback had abandoned by then (INV-22).

use timberline_text::show_time;

use super::archive::Archive;
use super::format::{PointId, PointStatus, STATUSES, Statuses};
use crate::error::{Error, Result};

/// A time may be this far ahead of the clock, in ms.
const CLOCK_SKEW_MS: i64 = 60_000;

/// Selects restore points. The default selects all that are not abandoned.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Choice {
    /// Only points at or before this time, in Unix milliseconds.
    pub at_ms: Option<i64>,
    /// Only points with this number.
    pub number: Option<u64>,
}

impl Choice {
    /// Whether the choice names this point, so that no other can take its place.
    pub fn names(&self, id: PointId) -> bool {
        self.number == Some(id.number) || self.at_ms == Some(id.time_ms)
    }
}

/// A cluster's restore points.
#[derive(Clone, Debug, Default)]
pub struct PointList {
    /// Oldest first.
    pub points: Vec<PointStatus>,
    /// Whether the cluster records the status of its points, as it does from feature level 10.
    pub has_status: bool,
}

impl PointId {
    /// The point's number and time, for messages.
    pub fn describe(&self) -> String {
        format!("point {} at {}", self.number, show_time(self.time_ms))
    }
}

impl PointList {
    /// Orders the points that were listed in a store.
    ///
    /// A cluster without statuses uses numbers again after a rollback, so its points are ordered by
    /// time. Those from the future were taken with a wrong clock, and come first.
    fn of(mut ids: Vec<PointId>, statuses: Option<Vec<PointStatus>>, now_ms: i64) -> PointList {
        let has_status = statuses.is_some();
        match has_status {
            true => ids.sort(),
            false => ids.sort_by_key(|id| {
                let is_past = id.time_ms <= now_ms.saturating_add(CLOCK_SKEW_MS);
                (is_past, id.time_ms, id.number)
            }),
        }
        let mut statuses = statuses.unwrap_or_default();
        statuses.sort_by_key(|status| status.id);
        let status = |id| match statuses.binary_search_by_key(&id, |status| status.id) {
            Ok(at) => statuses[at].clone(),
            Err(_) => PointStatus::of(id),
        };
        PointList {
            points: ids.into_iter().map(status).collect(),
            has_status,
        }
    }

    /// Whether a rollback may have abandoned a point although its status does not say so, because
    /// the statuses are lost, or older than a gap in the numbers before the point after `until`.
    pub fn may_be_abandoned(&self, point: PointId, until: PointId) -> bool {
        let at = |id| self.points.iter().position(|point| point.id == id);
        let (Some(first), Some(last)) = (at(point), at(until)) else {
            return false;
        };
        // The statuses are at least as new as the last point that has one.
        let has_status = |point: &PointStatus| *point != PointStatus::of(point.id);
        let known = self.points.iter().rposition(has_status).unwrap_or(0);
        (first.max(known)..=last).any(|at| match self.points.get(at..at + 2) {
            Some([one, next]) => {
                !self.has_status || !one.is_abandoned() && next.id.number > one.id.number + 1
            }
            _ => false,
        })
    }

    /// The selected points, newest first. There is at least one.
    ///
    /// # Errors
    /// [`Error::NoPoint`], also for a time in the future.
    pub fn select(&self, choice: Choice, now_ms: i64) -> Result<Vec<&PointStatus>> {
        let at_ms = choice.at_ms.unwrap_or(i64::MAX);
        let all = || self.points.iter().rev();
        let is_named = all().any(|point| choice.names(point.id));
        if choice.at_ms > Some(now_ms.saturating_add(CLOCK_SKEW_MS)) && !is_named {
            return Err(Error::NoPoint(format!(
                "{} is in the future; it is now {}. Check the time zone",
                show_time(at_ms),
                show_time(now_ms)
            )));
        }
        let is_selected = |point: &&PointStatus| match choice.number {
            _ if point.id.time_ms > at_ms => false,
            Some(number) => point.id.number == number,
            None if is_named => point.id.time_ms == at_ms,
            None => !point.is_abandoned_at(at_ms),
        };
        let selected: Vec<_> = all().filter(is_selected).collect();
        if !selected.is_empty() {
            return Ok(selected);
        }
        let oldest = all().map(|point| point.id.time_ms).min();
        Err(Error::NoPoint(match (choice.number, oldest) {
            (Some(number), _) => format!("restore point {number} does not exist or has expired"),
            (None, None) => "there is no restore point yet".to_owned(),
            (None, Some(oldest)) if at_ms < oldest => format!(
                "{} is before the oldest restore point, {}",
                show_time(at_ms),
                show_time(oldest)
            ),
            (None, Some(_)) => {
                "a rollback has abandoned all points before that time; specify a point's number"
                    .to_owned()
            }
        }))
    }
}

impl Archive {
    fn statuses_name(&self) -> String {
        format!("{}/{STATUSES}", self.cluster)
    }

    /// Lists the points with their status.
    ///
    /// # Errors
    /// The store's error. A lost or corrupt status object counts as absent.
    pub async fn list(&self, now_ms: i64) -> Result<PointList> {
        let statuses = match self.read::<Statuses>(&self.statuses_name(), None).await {
            Err(Error::BadObject(_)) => None,
            read => Some(read?.points),
        };
        Ok(PointList::of(self.points().await?, statuses, now_ms))
    }

    /// Deletes the statuses, so that readers order the points by time.
    ///
    /// # Errors
    /// The store's error.
    pub async fn delete_statuses(&self) -> Result<()> {
        match self.read::<Statuses>(&self.statuses_name(), None).await {
            Err(Error::BadObject(_)) => Ok(()),
            _ => self.bucket.store.delete(vec![self.statuses_name()]).await,
        }
    }

    /// Replaces the statuses, for readers that have only the store.
    ///
    /// # Errors
    /// The store's error.
    pub async fn write_statuses(&self, mut points: Vec<PointStatus>) -> Result<()> {
        points.retain(|status| *status != PointStatus::of(status.id));
        let written = self
            .write(&self.statuses_name(), &Statuses { points })
            .await;
        written.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: i64 = 1_000;

    /// The arguments are each point's number, time and time of abandonment.
    fn list(points: &[(u64, i64, i64)], has_status: bool) -> PointList {
        let status = |&(number, time_ms, abandoned_ms)| PointStatus {
            abandoned_ms,
            ..PointStatus::of(PointId {
                number,
                time_ms,
                nonce: 0,
            })
        };
        let statuses: Vec<_> = points.iter().map(status).collect();
        let ids = statuses.iter().map(|status| status.id).collect();
        PointList::of(ids, has_status.then_some(statuses), NOW_MS)
    }

    fn numbers(list: &PointList, at_ms: Option<i64>, number: Option<u64>) -> Vec<u64> {
        let selected = list.select(Choice { at_ms, number }, NOW_MS);
        let selected = selected.unwrap_or_default().into_iter();
        selected.map(|point| point.id.number).collect()
    }

    #[test]
    fn a_time_selects_the_history_that_was_current_then() {
        let list = list(&[(1, 10, 0), (2, 20, 40), (3, 30, 40), (5, 50, 0)], true);
        assert_eq!(numbers(&list, None, None), [5, 1]);
        assert_eq!(numbers(&list, Some(45), None), [1]);
        assert_eq!(numbers(&list, Some(35), None), [3, 2, 1]);
        assert_eq!(numbers(&list, Some(20), None), [2]);
        assert_eq!(numbers(&list, None, Some(3)), [3]);
        assert!(numbers(&list, None, Some(4)).is_empty());
    }

    #[test]
    fn a_point_may_be_abandoned_if_the_statuses_cannot_tell() {
        let doubts = |list: &PointList, point: usize, until: usize| {
            list.may_be_abandoned(list.points[point].id, list.points[until].id)
        };
        let points = [(1, 10, 0), (2, 20, 0), (4, 40, 0)];
        let (mut outdated, lost) = (list(&points, true), list(&points, false));
        assert!(doubts(&lost, 0, 0) && !doubts(&lost, 2, 2));
        assert!(doubts(&outdated, 1, 1) && doubts(&outdated, 1, 2));
        assert!(!doubts(&outdated, 0, 0));
        outdated.points[2].verified_ms = 50;
        assert!(!doubts(&outdated, 1, 2));
    }

    #[test]
    fn an_undone_rollback_still_counts_for_the_time_between() {
        let mut list = list(&[(1, 10, 0), (2, 20, 30)], true);
        list.points[1].reinstated_ms = 40;
        assert_eq!(numbers(&list, Some(35), None), [1]);
        assert_eq!(numbers(&list, Some(45), None), [2, 1]);
    }

    #[test]
    fn numbers_that_were_used_again_are_ordered_by_time() {
        let list = list(&[(1, 10, 0), (2, 50, 0), (2, 20, 0), (3, 30, 0)], false);
        assert_eq!(numbers(&list, None, None), [2, 3, 2, 1]);
    }

    #[test]
    fn a_wrong_clock_does_not_make_a_point_the_newest() {
        for has_status in [false, true] {
            let list = list(&[(1, 9_000_000, 0), (2, 20, 0)], has_status);
            assert_eq!(numbers(&list, None, None), [2, 1]);
            assert_eq!(numbers(&list, Some(9_000_000), None), [1]);
            assert!(numbers(&list, Some(9_000_001), None).is_empty());
        }
    }
}
