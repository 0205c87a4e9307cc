//! The protocol that cuts all logs at one moment, as state machines without I/O or clocks.
//!
//! The controller's [`Barrier`] has every broker pause, and resumes them once all have responded. If
//! no [`Pause`] timed out, all brokers were paused when the last response arrived. The cuts then
//! contain exactly what was committed at that moment (INV-15).

use std::collections::BTreeSet;

use crate::bugs::Bug;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PauseState {
    Holding,
    Released,
    TimedOut,
}

/// One broker's pause. Its logs are cut when it begins.
#[derive(Clone, Copy, Debug)]
pub struct Pause {
    state: PauseState,
    bug: Option<Bug>,
}

impl Pause {
    /// Begins a pause. Only the simulator passes a `bug`.
    pub fn new(bug: Option<Bug>) -> Pause {
        Pause {
            state: PauseState::Holding,
            bug,
        }
    }

    /// Whether the broker's logs must not commit anything.
    pub fn holds(&self) -> bool {
        self.state == PauseState::Holding && !Bug::OrderedCuts.is_injected(self.bug)
    }

    /// Notes that a log continues without the controller's request.
    pub fn time_out(&mut self) {
        if self.holds() {
            self.state = PauseState::TimedOut;
        }
    }

    /// Ends the pause at the controller's request. Returns whether it has held until now.
    pub fn release(&mut self) -> bool {
        let before = std::mem::replace(&mut self.state, PauseState::Released);
        before == PauseState::Holding || Bug::NoTimeoutCheck.is_injected(self.bug)
    }

    /// Whether a cut from `term` is valid. `confirmed` is the term in which a majority has confirmed
    /// the broker as the log's leader since the release. Without that, another leader may have
    /// committed more.
    pub fn is_cut_valid(&self, term: u64, confirmed: Option<u64>) -> bool {
        confirmed == Some(term) || Bug::UnconfirmedLeader.is_injected(self.bug)
    }
}

/// A broker's response to the request to resume. `L` identifies a log.
#[derive(Clone, Debug)]
pub struct Resumed<L> {
    /// The broker had already continued on its own.
    pub timed_out: bool,
    /// The logs with a valid cut.
    pub logs: Vec<L>,
    /// The commit index in a valid cut of the metadata log.
    pub revision: Option<u64>,
}

/// Why an attempt has no consistent cuts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BarrierFailure<L> {
    /// A broker failed to respond, or responded with this error.
    Broker(String),
    /// The brokers were not paused together.
    TimedOut,
    /// The point's metadata is not the one that was committed during the pause.
    MetadataChanged,
    /// No broker has a valid cut of this log.
    Uncut(L),
}

/// The controller's side of one attempt. Responses that it does not await are ignored.
#[derive(Debug)]
pub struct Barrier<L> {
    brokers: BTreeSet<i32>,
    pausing: BTreeSet<i32>,
    resuming: BTreeSet<i32>,
    with_cuts: Vec<i32>,
    uncut: BTreeSet<L>,
    /// The revision of the point's metadata, until a cut confirms it.
    unconfirmed_revision: Option<u64>,
    error: Option<String>,
    timed_out: bool,
    bug: Option<Bug>,
}

impl<L: Ord> Barrier<L> {
    /// Begins an attempt to cut `logs`, which the metadata has at `revision`. The caller asks all
    /// `brokers` to pause. Only the simulator passes a `bug`.
    pub fn new(brokers: BTreeSet<i32>, logs: BTreeSet<L>, revision: u64, bug: Option<Bug>) -> Self {
        Barrier {
            pausing: brokers.clone(),
            resuming: BTreeSet::new(),
            brokers,
            with_cuts: Vec::new(),
            uncut: logs,
            unconfirmed_revision: Some(revision),
            error: None,
            timed_out: false,
            bug,
        }
    }

    /// Handles a response to the request to pause. The last one marks the point's moment, and returns
    /// the brokers to resume. They are also resumed after a failure, so that none waits for its
    /// timeout.
    pub fn paused(&mut self, broker: i32, response: Result<(), String>) -> Option<Vec<i32>> {
        if !self.pausing.remove(&broker) {
            return None;
        }
        self.error = self.error.take().or(response.err());
        self.pausing.is_empty().then(|| {
            self.resuming.clone_from(&self.brokers);
            self.brokers.iter().copied().collect()
        })
    }

    /// Handles a response to the request to resume. The last one returns the attempt's result: the
    /// brokers that must save their cuts.
    pub fn resumed(
        &mut self,
        broker: i32,
        response: Result<Resumed<L>, String>,
    ) -> Option<Result<Vec<i32>, BarrierFailure<L>>> {
        if !self.resuming.remove(&broker) {
            return None;
        }
        match response {
            Ok(response) => {
                self.timed_out |= response.timed_out;
                (self.unconfirmed_revision)
                    .take_if(|revision| Some(*revision) == response.revision);
                if !response.logs.is_empty() {
                    self.with_cuts.push(broker);
                }
                for log in &response.logs {
                    self.uncut.remove(log);
                }
            }
            Err(error) => self.error = self.error.take().or(Some(error)),
        }
        self.resuming.is_empty().then(|| self.finish())
    }

    fn finish(&mut self) -> Result<Vec<i32>, BarrierFailure<L>> {
        if let Some(error) = self.error.take() {
            return Err(BarrierFailure::Broker(error));
        }
        if self.timed_out {
            return Err(BarrierFailure::TimedOut);
        }
        if self.unconfirmed_revision.is_some() {
            return Err(BarrierFailure::MetadataChanged);
        }
        match self.uncut.pop_first() {
            Some(log) if !Bug::PartialPoint.is_injected(self.bug) => {
                Err(BarrierFailure::Uncut(log))
            }
            _ => Ok(std::mem::take(&mut self.with_cuts)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Outcome = Result<Vec<i32>, BarrierFailure<char>>;

    fn response(logs: &str, revision: Option<u64>) -> Resumed<char> {
        Resumed {
            timed_out: false,
            logs: logs.chars().collect(),
            revision,
        }
    }

    /// Broker 1 is the controller and leads no log. Broker 2 must cut `a` and `b`.
    fn attempt(pause: Result<(), String>, revision: u64, second: Resumed<char>) -> Outcome {
        let mut barrier = Barrier::new([1, 2].into(), ['a', 'b'].into(), 7, None);
        assert_eq!(barrier.paused(2, pause), None);
        assert_eq!(barrier.paused(2, Ok(())), None, "a duplicate");
        assert_eq!(barrier.resumed(2, Ok(response("ab", None))), None, "early");
        assert_eq!(barrier.paused(1, Ok(())), Some(vec![1, 2]));
        assert_eq!(barrier.resumed(1, Ok(response("", Some(revision)))), None);
        barrier.resumed(2, Ok(second)).unwrap()
    }

    #[test]
    fn an_attempt_needs_every_log_and_its_metadata_from_one_pause() {
        use BarrierFailure::*;
        let whole = || response("ab", None);
        let late = Resumed {
            timed_out: true,
            ..whole()
        };
        assert_eq!(attempt(Ok(()), 7, whole()), Ok(vec![2]));
        assert_eq!(attempt(Ok(()), 8, whole()), Err(MetadataChanged));
        assert_eq!(attempt(Ok(()), 7, response("a", None)), Err(Uncut('b')));
        assert_eq!(attempt(Ok(()), 7, late), Err(TimedOut));
        let down = || "down".to_owned();
        assert_eq!(attempt(Err(down()), 7, whole()), Err(Broker(down())));
    }
}
