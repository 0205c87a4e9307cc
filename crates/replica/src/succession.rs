//! Tracks previous leaders to report the cause and downtime of locally won elections.
//!
//! Downtime runs on the local clock from the last message of a leader that had committed in its
//! term (or its last shard heartbeat, if quiescent). It is therefore an upper bound.

use std::time::{Duration, Instant};

/// The cause of an election, as known to its winner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Reason {
    /// No leader has been known since this process started hosting the replica: the partition is
    /// new, or its brokers started together.
    Startup,
    /// The leader was silent for the election timeout.
    Timeout,
    /// Connections to the leader's broker were reset and could not be reopened.
    ConnectionLost,
    /// Leadership was transferred.
    Transfer,
}

impl Reason {
    /// All election causes.
    pub const ALL: [Reason; 4] = [
        Reason::Startup,
        Reason::Timeout,
        Reason::ConnectionLost,
        Reason::Transfer,
    ];

    /// The name used in metric labels and JSON.
    pub fn name(self) -> &'static str {
        match self {
            Reason::Startup => "startup",
            Reason::Timeout => "timeout",
            Reason::ConnectionLost => "connection_lost",
            Reason::Transfer => "transfer",
        }
    }
}

/// An election that a local replica won.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Election {
    /// The ID of the new leader's broker, which is the local broker.
    pub leader: i32,
    /// The previous leader's broker, which may be this one; `None` if no leader was known.
    pub previous: Option<i32>,
    /// The term in which the election was won.
    pub term: u64,
    /// The cause of the election.
    pub reason: Reason,
    /// Upper bound on downtime, from the previous leader's last message to the first commit in the
    /// new term. `None` without a previous leader or a commit.
    pub unavailable: Option<Duration>,
}

/// A replica's record of previous leaders.
#[derive(Default)]
pub(crate) struct Succession {
    /// The last leader that was known.
    previous: Option<i32>,
    /// When the previous leader was last known to be serving.
    served_at: Option<Instant>,
    /// The latest term in which a leader is known to have served.
    served_term: u64,
    /// The term in which leadership was transferred to this replica.
    transfer_term: Option<u64>,
    /// Connections to the leader were reset since the last contact with it.
    lost: bool,
    /// The election that this replica won, until it commits an entry in the new term.
    won: Option<Won>,
}

struct Won {
    term: u64,
    previous: Option<i32>,
    reason: Reason,
    since: Option<Instant>,
}

impl Won {
    fn report(self, leader: i32, now: Option<Instant>) -> Election {
        let since = self.since.zip(now);
        Election {
            leader,
            previous: self.previous,
            term: self.term,
            reason: self.reason,
            unavailable: since.map(|(since, now)| now.saturating_duration_since(since)),
        }
    }
}

impl Succession {
    /// Records that the given broker is the leader.
    pub(crate) fn follows(&mut self, leader: i32) {
        self.previous = Some(leader);
        self.lost = false;
    }

    /// Records a leader message received no earlier than `at`. `committed_in` returns the term of
    /// the last locally committed entry.
    pub(crate) fn record_contact(
        &mut self,
        term: u64,
        at: Instant,
        committed_in: impl FnOnce() -> Option<u64>,
    ) {
        if self.served_term != term {
            if committed_in() != Some(term) {
                return;
            }
            self.served_term = term;
        }
        self.served_at = self.served_at.max(Some(at));
        self.lost = false;
    }

    /// Records a shard heartbeat of a quiescent group's leader.
    pub(crate) fn record_shard_contact(&mut self, at: Option<Instant>) {
        self.served_at = self.served_at.max(at);
    }

    /// Records a leadership transfer request.
    pub(crate) fn record_transfer(&mut self, term: u64) {
        self.transfer_term = Some(term);
    }

    /// Connections to the leader were reset.
    pub(crate) fn lost(&mut self) {
        self.lost = true;
    }

    /// Records a won election. Returns its cause and whether another broker was the previous
    /// leader.
    pub(crate) fn won(&mut self, term: u64, me: i32) -> (Reason, bool) {
        let transfer_term = self.transfer_term.take();
        let reason = match self.previous {
            None => Reason::Startup,
            // A transfer target campaigns in the very next term.
            Some(_) if transfer_term.is_some_and(|old| old + 1 == term) => Reason::Transfer,
            Some(_) if self.lost => Reason::ConnectionLost,
            Some(_) => Reason::Timeout,
        };
        let previous = self.previous.replace(me);
        self.lost = false;
        self.won = Some(Won {
            term,
            previous,
            reason,
            since: self.served_at.filter(|_| previous.is_some()),
        });
        (reason, previous.is_some_and(|other| other != me))
    }

    /// Records the first commit of the term and returns the election, once.
    pub(crate) fn record_first_commit(&mut self, me: i32, now: Instant) -> Option<Election> {
        let won = self.won.take()?;
        self.served_term = won.term;
        Some(won.report(me, Some(now)))
    }

    /// Records lost leadership, which may have gone unnoticed for `blind`. Returns the election if
    /// nothing was committed.
    pub(crate) fn deposed(&mut self, me: i32, now: Instant, blind: Duration) -> Option<Election> {
        if let Some(won) = self.won.take() {
            return Some(won.report(me, None));
        }
        self.served_at = self.served_at.max(now.checked_sub(blind));
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ME: i32 = 1;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn follower(at: Instant) -> Succession {
        let mut succession = Succession::default();
        succession.follows(2);
        succession.record_contact(5, at, || Some(5));
        succession
    }

    #[test]
    fn first_election_reports_no_downtime() {
        let mut succession = Succession::default();
        assert_eq!(succession.won(1, ME), (Reason::Startup, false));
        let election = succession.record_first_commit(ME, Instant::now()).unwrap();
        assert_eq!((election.previous, election.unavailable), (None, None));
        assert_eq!(
            succession.record_first_commit(ME, Instant::now()),
            None,
            "once"
        );
    }

    #[test]
    fn downtime_starts_at_the_serving_leaders_last_message() {
        let start = Instant::now();
        let mut succession = follower(start);
        succession.record_contact(5, start + ms(100), || panic!("it is known to serve"));
        // The next leader is elected on another broker and commits nothing.
        succession.follows(3);
        succession.record_contact(6, start + ms(300), || Some(5));
        assert_eq!(succession.won(7, ME), (Reason::Timeout, true));
        let election = succession.record_first_commit(ME, start + ms(450)).unwrap();
        assert_eq!(election.previous, Some(3));
        assert_eq!(election.unavailable, Some(ms(350)));
    }

    #[test]
    fn shard_heartbeats_count_as_contact_with_a_quiescent_leader() {
        let start = Instant::now();
        let mut succession = follower(start);
        succession.record_shard_contact(None);
        succession.record_shard_contact(Some(start + ms(900)));
        succession.record_shard_contact(Some(start + ms(200)));
        succession.lost();
        assert_eq!(succession.won(6, ME), (Reason::ConnectionLost, true));
        let election = succession
            .record_first_commit(ME, start + ms(1000))
            .unwrap();
        assert_eq!(election.unavailable, Some(ms(100)));
    }

    #[test]
    fn transfer_applies_only_to_the_next_term() {
        let mut succession = follower(Instant::now());
        succession.record_transfer(5);
        assert_eq!(succession.won(6, ME), (Reason::Transfer, true));
        let mut succession = follower(Instant::now());
        succession.record_transfer(5);
        assert_eq!(succession.won(8, ME), (Reason::Timeout, true));
    }

    #[test]
    fn leader_deposed_before_committing_does_not_end_downtime() {
        let start = Instant::now();
        let mut succession = follower(start);
        succession.won(6, ME);
        let election = succession.deposed(ME, start + ms(50), ms(300)).unwrap();
        assert_eq!((election.term, election.unavailable), (6, None));
        assert_eq!(succession.won(8, ME), (Reason::Timeout, false));
        let election = succession.record_first_commit(ME, start + ms(700)).unwrap();
        assert_eq!(election.previous, Some(ME));
        assert_eq!(election.unavailable, Some(ms(700)));
        // A serving leader may have been isolated for some time before it notices.
        assert_eq!(succession.deposed(ME, start + ms(2000), ms(300)), None);
        succession.won(10, ME);
        let election = succession
            .record_first_commit(ME, start + ms(2100))
            .unwrap();
        assert_eq!(election.unavailable, Some(ms(400)));
    }
}
