//! Puts each cause into words: a summary, the evidence, advice and the next command.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use timberline_base::activity::{Event, FailedCommit};
use timberline_proto::v1::{AffectedPartition, ExplainGroupResponse, GroupFinding};

use super::rules::{DOUBTS, Doubt, is_waiting};
use super::{Cause, EVENT_WINDOW, Evidence, PartitionEvidence, RESTARTS_MIN, millis};

/// Maximum number of findings, of partitions per finding, and of similar lines of evidence.
const FINDINGS_MAX: usize = 10;
const PARTITIONS_MAX: usize = 20;
pub(super) const LINES_MAX: usize = 5;
/// A group that went back within this time may do so again, so its rate predicts nothing.
const REWIND_WINDOW: Duration = Duration::from_mins(5);

pub(super) type Partitions<'a> = &'a [&'a PartitionEvidence];

pub(super) use timberline_text::shell::{command, quote};

pub(super) fn span(duration: Duration) -> String {
    match duration.as_secs() {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ ..7200 => format!("{} min", seconds / 60),
        seconds => format!("{} h", seconds / 3600),
    }
}

fn records(count: i64) -> String {
    format!("{count} record{}", if count == 1 { "" } else { "s" })
}

pub(super) fn label(partition: &PartitionEvidence) -> String {
    format!("{}/{}", partition.topic, partition.number)
}

fn labels(partitions: Partitions<'_>) -> String {
    match partitions {
        [] => String::new(),
        [only] => label(only),
        [first, second] => format!("{} and {}", label(first), label(second)),
        [first, rest @ ..] => format!("{} and {} other partitions", label(first), rest.len()),
    }
}

pub(super) fn lines(
    partitions: Partitions<'_>,
    describe: impl Fn(&PartitionEvidence) -> String,
) -> Vec<String> {
    let line =
        |partition: &&PartitionEvidence| format!("{}: {}.", label(partition), describe(partition));
    partitions.iter().take(LINES_MAX).map(line).collect()
}

pub(super) fn lag(partition: &PartitionEvidence) -> String {
    let position = &partition.position;
    match &partition.error {
        Some(error) => error.message.clone(),
        None if partition.committed.is_none() => format!(
            "unknown lag without a committed offset; {} from offset {}, written {} ago",
            records(position.unread),
            position.next_record,
            span(partition.delay())
        ),
        None => format!(
            "lag of {} from offset {}, written {} ago",
            records(position.unread),
            position.next_record,
            span(partition.delay())
        ),
    }
}

pub(super) fn show_record(partition: &PartitionEvidence) -> String {
    let flags = format!(
        " --partition {} --from {} --count 1 -o json",
        partition.number, partition.position.next_record
    );
    command("consume", &partition.topic, &flags)
}

pub(super) fn finding(
    cause: &str,
    summary: String,
    evidence: Vec<String>,
    advice: &str,
    command: String,
) -> GroupFinding {
    GroupFinding {
        cause: cause.to_owned(),
        summary,
        evidence,
        advice: advice.to_owned(),
        command,
        ..GroupFinding::default()
    }
}

impl Evidence {
    pub(super) fn event_lines(&self, events: &[&Event]) -> Vec<String> {
        let line = |event: &&Event| {
            let member = &event.membership;
            let reason = event.reason.as_ref().map(|reason| format!(" ({reason:?})"));
            format!(
                "{} ago, client {:?} at {} (member {}) {}{}.",
                span(self.now - event.at),
                member.client_id,
                member.address,
                member.member,
                member.change.description(),
                reason.unwrap_or_default()
            )
        };
        events.iter().rev().take(LINES_MAX).map(line).collect()
    }

    fn access_denied(&self) -> Option<GroupFinding> {
        let first = self.denials().next()?;
        let (kind, name) = first
            .topic
            .as_ref()
            .map_or(("group", &self.group), |topic| ("topic", topic));
        let evidence: BTreeSet<_> = self
            .denials()
            .map(|denial| denial.description.clone())
            .collect();
        let next = match &first.user {
            Some(user) => format!(
                "timberline acl explain{} -- {} read {}",
                (first.host.as_ref())
                    .map_or_else(String::new, |host| format!(" --host {}", quote(host))),
                quote(user),
                quote(&format!("{kind}:{name}"))
            ),
            None => "timberline acl list".to_owned(),
        };
        let advice = "If the client is legitimate, remove any ACL that denies it, and grant it read permission with `timberline acl add`.";
        Some(finding(
            "access_denied",
            format!("The ACLs deny a client access to {kind} {name:?}."),
            evidence.into_iter().take(LINES_MAX).collect(),
            advice,
            next,
        ))
    }

    fn open_transaction(&self, producer: i64, partitions: Partitions<'_>) -> GroupFinding {
        let open =
            |partition: &PartitionEvidence| partition.position.open_transaction.unwrap_or_default();
        let mut evidence = lines(partitions, |partition| {
            format!(
                "last stable offset {}, end offset {}",
                open(partition).offset,
                partition.position.end
            )
        });
        let mut known = self.activity.transactions.iter();
        let (name, age_ms, next) = match known.find(|known| {
            known
                .producer
                .is_some_and(|identity| identity.id == producer)
        }) {
            Some(known) => {
                evidence.push(format!(
                    "The transaction times out in {}.",
                    span(millis(known.timeout_ms - known.age_ms))
                ));
                let id = &known.transactional_id;
                (
                    format!("Transaction {id:?}"),
                    known.age_ms,
                    command("transaction describe", id, ""),
                )
            }
            None => (
                format!("A transaction of producer {producer}"),
                open(partitions[0]).age_ms,
                "timberline transaction list".to_owned(),
            ),
        };
        let summary = format!(
            "{name} has been open for {} and blocks read_committed consumers of {}.",
            span(millis(age_ms)),
            labels(partitions)
        );
        let advice =
            "Let the producer finish, or end the transaction with `timberline transaction abort`.";
        finding("open_transaction", summary, evidence, advice, next)
    }

    fn rebalances(&self) -> GroupFinding {
        let mut events = self.disruptions(EVENT_WINDOW, RESTARTS_MIN);
        let summary = match events[..] {
            [first, .., last] => format!(
                "The group rebalanced at least {} times in {}, most recently because client {:?} {}.",
                events.len(),
                span(self.now - first.at),
                last.membership.client_id,
                last.membership.change.description()
            ),
            _ => {
                events = self.events.iter().collect();
                "A rebalance is waiting for members to rejoin or release their partitions."
                    .to_owned()
            }
        };
        let advice = "Check these clients for restarts, and for processing that exceeds max.poll.interval.ms. Static membership (group.instance.id) avoids rebalances on restart.";
        finding(
            "rebalances",
            summary,
            self.event_lines(&events),
            advice,
            self.show_members(),
        )
    }

    /// The last failures of the members that wait, or else of those that retry a record.
    fn handler_failures(&self, wait_all: bool, partitions: Partitions<'_>) -> Vec<String> {
        let members = self
            .members
            .iter()
            .filter(|member| is_waiting(member) == wait_all);
        let failures = members.filter_map(|member| {
            let wait = member.wait.as_ref().filter(|wait| !wait.topic.is_empty())?;
            Some(format!(
                "Member {} last failed at offset {} of {}/{}: {:?}.",
                member.id, wait.offset, wait.topic, wait.partition, wait.error
            ))
        });
        failures
            .take(LINES_MAX)
            .chain(lines(partitions, lag))
            .collect()
    }

    fn handlers_waiting(&self, partitions: Partitions<'_>) -> Option<GroupFinding> {
        let members = self.members.iter().filter(|member| is_waiting(member));
        let waits = members
            .filter_map(|member| Some((member.wait.as_ref()?.duration_ms, &member.client_id)));
        let (duration_ms, client) = waits.max()?;
        Some(finding(
            "handlers_waiting",
            format!(
                "No handler of client {client:?} has succeeded for {}. It waits for their dependency, or for evidence that the records are at fault.",
                span(millis(duration_ms))
            ),
            self.handler_failures(true, partitions),
            "Restore what the handlers depend on. The group then continues in order, so do not move its offsets. If the record itself is at fault, let the handler return a permanent error for it.",
            command("group lag", &self.group, " --watch"),
        ))
    }

    fn stalled_member(&self, member: usize, partitions: Partitions<'_>) -> GroupFinding {
        let (is_silent, member, first) =
            (self.is_silent(member), &self.members[member], partitions[0]);
        let mut evidence = lines(partitions, |partition| match partition.last_fetch() {
            Some(fetch) if partition.was_sent_by(fetch) => format!(
                "{}; fetched up to offset {} as of {} ago, but not committed",
                lag(partition),
                fetch.next_offset,
                span(millis(fetch.idle_ms))
            ),
            _ => format!("{}; no fetch of these records was seen", lag(partition)),
        });
        evidence.push(format!(
            "The client is member {} at {}, with a session timeout of {}.",
            member.id,
            member.address,
            span(millis(member.session_ms))
        ));
        let (names, stalled_for) = (labels(partitions), span(first.stalled_for()));
        let (client, silent_for) = (&member.client_id, span(millis(member.silent_ms)));
        let summary = match is_silent {
            true => format!(
                "Client {client:?} has stopped sending heartbeats and has committed no progress on {names} for {stalled_for}."
            ),
            false => format!(
                "Client {client:?} has committed no progress on {names} for {stalled_for}. Its last heartbeat was {silent_for} ago."
            ),
        };
        let advice = "Check whether the application has exited, is blocked or is paused. If it commits less often by design, raise --max-delay.";
        finding(
            "stalled_member",
            summary,
            evidence,
            advice,
            show_record(first),
        )
    }

    /// The rates of commits and writes, and the backlog, all in offsets.
    fn rates(&self, partitions: Partitions<'_>) -> (f64, f64, f64) {
        let (mut read, mut written, mut backlog) = (0.0, 0.0, 0.0);
        for partition in partitions {
            let offsets = (partition.position.end - partition.position.next_record) as f64;
            let read_rate = partition.read_rate().filter(|_| self.advances(partition));
            read += read_rate.unwrap_or(0.0);
            written += partition.write_rate().unwrap_or(0.0);
            backlog += offsets;
        }
        (read, written, backlog)
    }

    /// Adds the rates, and the time that the slowest member needs to catch up.
    fn with_forecast(&self, mut finding: GroupFinding, partitions: Partitions<'_>) -> GroupFinding {
        if let Some(ago) = self.rewound_ago.filter(|ago| *ago < REWIND_WINDOW) {
            finding.summary += &format!(
                " There is no forecast, because the group committed a lower offset {} ago.",
                span(ago)
            );
            return finding;
        }
        if partitions
            .iter()
            .any(|partition| partition.write_rate().is_none())
        {
            finding.summary +=
                " There is no forecast, because the rate of writes has not been measured.";
            return finding;
        }
        let mut by_owner = BTreeMap::<_, Vec<_>>::new();
        for partition in partitions {
            // Unrelated clients may read the partitions that have no owner.
            let reader = (partition.owner).ok_or((&partition.topic, partition.number));
            by_owner.entry(reader).or_default().push(*partition);
        }
        let times = by_owner.values().map(|owned| match self.rates(owned) {
            (read, written, backlog) if read > written => {
                Ok((1000.0 * backlog / (read - written)) as i64)
            }
            _ => Err(labels(owned)),
        });
        let times: Result<Vec<_>, _> = times.collect();
        let time = times.map(|times| times.into_iter().max().unwrap_or(0));
        finding.summary += &match &time {
            Ok(ms) => format!(
                " At the recent rates, the group will catch up in {}.",
                span(millis(*ms))
            ),
            Err(names) => format!(
                " At the average rates of the last half minute, the lag of {names} does not shrink."
            ),
        };
        finding.catch_up_ms = time.ok();
        let (read, written, _) = self.rates(partitions);
        let rates = format!(
            "On a recent average, producers added {written:.1} offsets per second, and the group committed {read:.1}."
        );
        finding.evidence.insert(0, rates);
        finding
    }

    fn describe(&self, cause: Cause, partitions: Partitions<'_>) -> Option<GroupFinding> {
        let (names, lags) = (labels(partitions), lines(partitions, lag));
        let watch = command("group lag", &self.group, " --watch");
        Some(match cause {
            Cause::Unknown => return None,
            Cause::AccessDenied => self.access_denied()?,
            Cause::OpenTransaction(producer) => self.open_transaction(producer, partitions),
            Cause::HandlersWaiting => self.handlers_waiting(partitions)?,
            Cause::HandlerRetries => finding(
                "handler_retries",
                format!(
                    "A record keeps failing while others succeed, and holds back the commits of {names}."
                ),
                self.handler_failures(false, partitions),
                "Correct the cause, or let the handler return a permanent error for such records. Otherwise the record fails after its last attempt.",
                show_record(partitions[0]),
            ),
            Cause::CrashLoop => self.crash_loop(partitions),
            Cause::PollTimeout => self.poll_timeout(partitions),
            Cause::DuplicateInstance => self.duplicate_instance()?,
            Cause::RejectedJoin => self.rejected_join()?,
            Cause::Rebalances => self.rebalances(),
            Cause::Unreadable => {
                let evidence = lines(partitions, |partition| {
                    partition
                        .read_failure()
                        .map_or_else(|| lag(partition), str::to_owned)
                });
                finding(
                    "unreadable",
                    format!("The broker cannot read the group's next records of {names}."),
                    evidence,
                    "Restore the store or the disk. The consumers then continue where they are, so do not move their offsets.",
                    "timberline cluster health".to_owned(),
                )
            }
            Cause::BeyondEnd => {
                let evidence = lines(partitions, |partition| {
                    let (committed, end) =
                        (partition.committed.unwrap_or(0), partition.position.end);
                    format!("the committed offset is {committed}, but the partition ends at {end}")
                });
                finding(
                    "offset_beyond_end",
                    format!(
                        "The group's offset is beyond the end of {names}, so it may skip records."
                    ),
                    evidence,
                    "Stop the consumers, and set the offset of the first record that they have not processed with `timberline group seek`.",
                    command("group lag", &self.group, ""),
                )
            }
            Cause::Unassigned => finding(
                "unassigned",
                format!("Members subscribe to the topic, but none is assigned {names}."),
                lags,
                "Clients notice added partitions only when they refresh their metadata, by default every five minutes; restart one to rebalance now. Also check that all members have the same subscription.",
                self.show_members(),
            ),
            Cause::StalledMember(member) => self.stalled_member(member, partitions),
            Cause::GroupDamaged => {
                let summary =
                    "The group's stored state is damaged, so it rejects joins and commits.";
                finding(
                    "group_damaged",
                    summary.to_owned(),
                    lags,
                    "Repair the group.",
                    command("group repair", &self.group, " --dry-run"),
                )
            }
            Cause::NoLeader => {
                let advice =
                    "Restart the brokers that hold the replicas, or restore their network.";
                finding(
                    "no_leader",
                    format!("There is no reachable leader for {names}."),
                    lags,
                    advice,
                    "timberline partition list --unhealthy".to_owned(),
                )
            }
            Cause::RecordsLost => {
                let summary = format!(
                    "Retention or a trim deleted records of {names} before the group read them."
                );
                let evidence = lines(partitions, |partition| {
                    format!(
                        "the group was at offset {}, but the log starts at {}",
                        partition.lost_from().unwrap_or(0),
                        partition.position.log_start
                    )
                });
                let advice = "Increase the retention. Consumers continue according to auto.offset.reset, or from an offset set with `timberline group seek`.";
                finding(
                    "records_lost",
                    summary,
                    evidence,
                    advice,
                    command("topic config", &partitions[0].topic, ""),
                )
            }
            Cause::PendingOffsets => {
                let summary =
                    format!("An open transaction holds the group's new offsets for {names}.");
                let advice = "Let the application commit, or end its transaction with `timberline transaction abort`.";
                finding(
                    "open_transaction",
                    summary,
                    lags,
                    advice,
                    "timberline transaction list".to_owned(),
                )
            }
            Cause::Quota => {
                let evidence = self
                    .activity
                    .throttles
                    .iter()
                    .take(LINES_MAX)
                    .cloned()
                    .chain(lags)
                    .collect();
                let advice = "Raise the quota with `timberline quota set`.";
                finding(
                    "quota",
                    "A quota throttles the group's consumers.".to_owned(),
                    evidence,
                    advice,
                    "timberline quota list".to_owned(),
                )
            }
            Cause::NoMembers => {
                let evidence = [lags, self.event_lines(self.events.last().as_slice())].concat();
                let advice = "Start the consumers, or check those that assign partitions without joining. Delete the group if it is no longer used.";
                finding(
                    "no_members",
                    format!("The group has no members to read {names}."),
                    evidence,
                    advice,
                    watch,
                )
            }
            Cause::HotPartition => {
                let summary = format!(
                    "{names} is a hot partition: it has received far more records than the others."
                );
                let advice = "More consumers help only if they take over its consumer's other partitions. Find the frequent keys and spread them, or speed up processing.";
                let flags = format!(
                    r" --partition {} --tail 1000 --until-end --format '%k\n'",
                    partitions[0].number
                );
                let next = command("consume", &partitions[0].topic, &flags)
                    + " | sort | uniq -c | sort -rn | head";
                self.with_forecast(
                    finding("hot_partition", summary, lags, advice, next),
                    partitions,
                )
            }
            Cause::SlowConsumers => {
                let (moving, waiting): (Vec<_>, Vec<_>) = partitions
                    .iter()
                    .partition(|partition| self.advances(partition));
                let waiting = lines(&waiting, |partition| {
                    format!(
                        "no progress for {}; it is paused, or waits for its consumer's other partitions",
                        span(partition.stalled_for())
                    )
                });
                let (names, lags) = (
                    if moving.is_empty() {
                        names
                    } else {
                        labels(&moving)
                    },
                    [lags, waiting].concat(),
                );
                let summary =
                    format!("The consumers make progress on {names}, but have a backlog.");
                let advice = match self.members.len() < self.partitions.len() {
                    true => "Add consumers, up to one per partition, or speed up processing.",
                    false => "Speed up processing, or add both partitions and consumers.",
                };
                self.with_forecast(
                    finding("slow_consumers", summary, lags, advice, watch),
                    partitions,
                )
            }
        })
    }

    /// Observations that are not causes.
    fn notes(&self, causes: &BTreeMap<Cause, Vec<&PartitionEvidence>>) -> Vec<String> {
        let mut notes = self.gaps.clone();
        for (at, FailedCommit { cause, .. }) in &self.failed_commits {
            let ago = self.now.saturating_duration_since(*at);
            if causes
                .values()
                .flatten()
                .any(|partition| ago <= partition.stalled_for())
            {
                notes.push(format!("{} ago, a commit failed: {cause}.", span(ago)));
            }
        }
        if let Some(unexplained) = causes.get(&Cause::Unknown) {
            let mut changes = unexplained
                .iter()
                .filter_map(|partition| self.awaits_members(partition));
            notes.extend(changes.next().map(|ago| {
                format!(
                    "The coordinator changed {} ago. Clients may still be waiting for the previous one; see `timberline cluster health`.",
                    span(ago)
                )
            }));
            notes.extend(lines(unexplained, |partition| match partition.owner {
                Some(owner) if partition.error.is_none() && !self.advances(partition) => {
                    let guess = match partition.was_fetched() {
                        _ if partition.is_one_behind() => "either is stuck on this record, or commits offsets that are one too low",
                        true => "has fetched them",
                        false if partition.was_skipped() => "was last seen to read at a later offset, perhaps after a seek",
                        false if partition.committed.is_none() => "was not seen to fetch them. There is no committed offset, so check its auto.offset.reset, and whether it is paused, blocked or unable to reach the leader",
                        false => "was not seen to fetch them, so it may be paused, blocked or unable to reach the leader",
                    };
                    format!("{}; client {:?} {guess}", lag(partition), self.members[owner].client_id)
                }
                _ => lag(partition),
            }));
            notes.extend(self.event_lines(self.events.last().as_slice()));
        }
        let mut note = |text: &str, applies: &dyn Fn(&PartitionEvidence) -> bool| {
            let partitions: Vec<_> = self
                .partitions
                .iter()
                .filter(|partition| applies(partition))
                .collect();
            if !partitions.is_empty() {
                notes.push(format!("{}: {text}.", labels(&partitions)));
            }
        };
        note(
            "the group has read the topic, but no member subscribes to it",
            &|partition| self.is_unsubscribed(partition),
        );
        note(
            "one unread offset was deleted, which may have been a transaction marker",
            &|partition| partition.committed == Some(partition.position.log_start - 1),
        );
        note(
            "a few uncommitted offsets were deleted, which may have been transaction markers",
            &|partition| {
                let is_behind = |offset| offset < partition.position.log_start - 1;
                partition.committed.is_some_and(is_behind) && partition.lost_from().is_none()
            },
        );
        note(
            "an open transaction will also delay read_committed consumers",
            &|partition| {
                let is_ahead = |open: timberline_proto::internal::OpenTransaction| {
                    open.offset > partition.position.next_record
                        && millis(open.age_ms) >= self.max_delay
                };
                partition.position.open_transaction.is_some_and(is_ahead)
                    && self.blocking_producer(partition).is_none()
            },
        );
        notes
    }
}

pub(super) fn report(
    evidence: &Evidence,
    causes: &BTreeMap<Cause, Vec<&PartitionEvidence>>,
) -> ExplainGroupResponse {
    let affected = |partition: &&PartitionEvidence| AffectedPartition {
        topic: partition.topic.clone(),
        partition: partition.number,
        offset: (partition.position.unread > 0).then_some(partition.position.next_record),
    };
    let findings = causes.iter().filter_map(|(cause, partitions)| {
        Some(GroupFinding {
            partitions: partitions
                .iter()
                .take(PARTITIONS_MAX)
                .map(affected)
                .collect(),
            remedies: cause
                .remedies()
                .iter()
                .map(|remedy| *remedy as i32)
                .collect(),
            ..evidence.describe(*cause, partitions)?
        })
    });
    let findings: Vec<_> = findings.take(FINDINGS_MAX).collect();
    let mut notes = evidence.notes(causes);
    if causes.len() > FINDINGS_MAX {
        notes.push(format!("Only the first {FINDINGS_MAX} findings are shown."));
    }
    let subscribed = evidence
        .partitions
        .iter()
        .filter(|partition| !evidence.is_unsubscribed(partition));
    let (lag, delay) = subscribed.fold((0, Duration::ZERO), |(lag, delay), partition| {
        (
            lag + partition.position.unread,
            delay.max(partition.delay()),
        )
    });
    let doubt = DOUBTS.iter().find(|(_, applies)| applies(evidence));
    let (status, summary) = match doubt.map(|(doubt, _)| doubt) {
        _ if !findings.is_empty() => ("problem", findings[0].summary.clone()),
        _ if !causes.is_empty() => (
            "unknown",
            format!(
                "The group lags, but the cause is unknown. If it has just started or rebalanced, check again in {}.",
                span(evidence.max_delay)
            ),
        ),
        Some(Doubt::MissingEvidence) => (
            "unknown",
            "No problem was found, but the group could not be examined fully.".to_owned(),
        ),
        Some(Doubt::RejectedInstance) => (
            "unknown",
            "A client was rejected because its instance ID is in use, and may have had other topics to read.".to_owned(),
        ),
        Some(Doubt::UnsubscribedLag) => (
            "unknown",
            format!(
                "The group has not read {} in topics to which no member subscribes. Start their consumer, or delete their offsets if they are no longer needed.",
                records(evidence.unsubscribed_lag())
            ),
        ),
        Some(Doubt::UnknownLag) => (
            "unknown",
            "The lag is unknown in a topic to which no member subscribes; see `timberline group lag`.".to_owned(),
        ),
        // The subscriptions of former members are not stored.
        None if lag == 0 && evidence.members.is_empty() => (
            "healthy",
            "The group has no members, and no unread records in the topics that it is known to have read.".to_owned(),
        ),
        None if lag == 0 => ("healthy", "The group has no unread records.".to_owned()),
        None => (
            "healthy",
            format!(
                "The lag is {} and {}, which is within the normal delay between commits.",
                records(lag),
                span(delay)
            ),
        ),
    };
    ExplainGroupResponse {
        status: status.to_owned(),
        summary,
        findings,
        notes,
    }
}
