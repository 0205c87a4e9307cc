//! What recovery does with the checkpoint tables and the journal that it finds. No I/O.

/// Who must agree before recovery continues without some data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Consent {
    /// The data is certainly gone, so waiting cannot help.
    Nobody,
    /// A read error may pass. Replicas on other brokers, or the operator, can make up for the loss.
    Peers,
    Operator,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct FoundTables {
    pub(super) has_intact: bool,
    pub(super) has_unreadable: bool,
    /// Whether the identity file or the segments name the directory.
    pub(super) has_identity: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TableAction {
    UseNewest,
    Rebuild,
    Refuse,
}

impl FoundTables {
    pub(super) fn decide(self) -> (Consent, TableAction) {
        match (self.has_intact, self.has_unreadable, self.has_identity) {
            (true, _, _) => (Consent::Nobody, TableAction::UseNewest),
            (false, false, true) => (Consent::Nobody, TableAction::Rebuild),
            (false, true, true) => (Consent::Peers, TableAction::Rebuild),
            (false, false, false) => (Consent::Nobody, TableAction::Refuse),
            // Peers cannot repair a directory without an identity.
            (false, true, false) => (Consent::Operator, TableAction::Refuse),
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct JournalState {
    /// False after a clean shutdown, if both tables are intact: nothing follows its checkpoint.
    pub(super) is_needed: bool,
    pub(super) is_table_rebuilt: bool,
    pub(super) is_truncated: bool,
    pub(super) is_unreadable: bool,
    /// A later group commit proves that a corrupt one was complete.
    pub(super) is_damaged: bool,
    /// An external journal is older than the data directory.
    pub(super) is_behind: bool,
}

/// Why acknowledged entries may be missing at the end of any log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum JournalLoss {
    Truncated,
    /// Needs the consent of peers.
    Unreadable,
    Damaged,
    /// Needs the operator's consent, because the right volume may exist elsewhere.
    Outdated,
}

impl JournalState {
    pub(super) fn decide(self) -> &'static [JournalLoss] {
        use JournalLoss::*;
        match (
            self.is_needed,
            self.is_truncated,
            self.is_unreadable,
            self.is_damaged,
        ) {
            (false, _, _, false) => &[],
            (false, _, _, true) | (true, false, false, true) => &[Damaged],
            (true, true, true, _) => &[Truncated, Unreadable],
            (true, true, false, true) => &[Truncated, Damaged],
            (true, true, false, false) => &[Truncated],
            (true, false, true, _) => &[Unreadable],
            // Any other loss explains why the journal ends early.
            (true, false, false, false) if self.is_behind && !self.is_table_rebuilt => &[Outdated],
            (true, false, false, false) => &[],
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn combinations<const N: usize>() -> impl Iterator<Item = [bool; N]> {
        (0..1 << N).map(|bits| std::array::from_fn(|bit| bits >> bit & 1 == 1))
    }

    #[test]
    fn an_unreadable_table_is_never_given_up_without_consent() {
        for [has_intact, has_unreadable, has_identity] in combinations() {
            let found = FoundTables {
                has_intact,
                has_unreadable,
                has_identity,
            };
            let (consent, action) = found.decide();
            assert_eq!(action == TableAction::UseNewest, has_intact, "{found:?}");
            assert_eq!(
                action == TableAction::Rebuild,
                !has_intact && has_identity,
                "{found:?}"
            );
            assert_eq!(
                consent != Consent::Nobody,
                !has_intact && has_unreadable,
                "{found:?}"
            );
            assert!(consent != Consent::Peers || has_identity, "{found:?}");
        }
    }

    #[test]
    fn every_flaw_of_a_needed_journal_counts_as_a_loss() {
        for [
            is_needed,
            is_table_rebuilt,
            is_truncated,
            is_unreadable,
            is_damaged,
            is_behind,
        ] in combinations()
        {
            let state = JournalState {
                is_needed,
                is_table_rebuilt,
                is_truncated,
                is_unreadable,
                is_damaged,
                is_behind,
            };
            let losses = state.decide();
            let is_flawed = is_damaged || is_needed && (is_truncated || is_unreadable || is_behind);
            assert_eq!(
                is_table_rebuilt || !losses.is_empty(),
                is_table_rebuilt || is_flawed,
                "{state:?}"
            );
            assert_eq!(
                losses.contains(&JournalLoss::Unreadable),
                is_needed && is_unreadable,
                "{state:?}"
            );
            assert!(
                !losses.contains(&JournalLoss::Outdated) || losses.len() == 1 && is_behind,
                "{state:?}"
            );
        }
    }
}
