//! Converts the outgoing messages of raft-rs. Entries are sent by [`super::flow`].

use raft::eraftpb::{Message, MessageType};

use super::step::is_transfer;
use super::{Group, Output};
use crate::bugs::Bug;
use crate::log_store::LogStore;
use crate::message::{AppendReply, Body, Candidacy, Envelope, Mismatch, VoteReply};

impl<S: LogStore> Group<S> {
    pub(super) fn post(&mut self, message: Message, out: &mut Output) {
        // Report only the durable commit index; the leader relies on it to release removed members.
        let durable_commit = |group: &Self| message.commit.min(group.log().durability().commit);
        let vote_reply = |group: &Self| VoteReply {
            granted: !message.reject,
            commit: message.commit,
            commit_term: message.commit_term,
            has_uncertain_tail: group.log().uncertain_tail().is_some(),
        };
        let body = match message.get_msg_type() {
            MessageType::MsgAppend => return self.post_probe(&message, out),
            MessageType::MsgAppendResponse => Body::AppendReply(AppendReply {
                index: match self.has_bug(Bug::AcceptAll) && !message.reject {
                    true => self.log().durability().index,
                    false => message.index,
                },
                rejected: message.reject.then_some(Mismatch {
                    hint: message.reject_hint,
                    hint_term: message.log_term,
                }),
                commit: durable_commit(self),
                read: self.serves_reads,
            }),
            MessageType::MsgRequestVote => Body::Vote(candidacy(&message)),
            MessageType::MsgRequestPreVote => {
                self.begin_vote_count();
                Body::PreVote(candidacy(&message))
            }
            MessageType::MsgRequestVoteResponse => Body::VoteReply(vote_reply(self)),
            MessageType::MsgRequestPreVoteResponse => Body::PreVoteReply(vote_reply(self)),
            MessageType::MsgHeartbeat => Body::Heartbeat {
                commit: self.confirmed_commit(message.commit),
                quiesce: false,
            },
            MessageType::MsgHeartbeatResponse => Body::HeartbeatReply {
                commit: durable_commit(self),
                quiesced: false,
            },
            MessageType::MsgTimeoutNow => Body::TimeoutNow,
            MessageType::MsgSnapshot => return self.offer(&message, out),
            // Forwarded proposals and reads are not used.
            _ => return,
        };
        out.messages.push(self.envelope(&message, body));
    }

    fn envelope(&self, message: &Message, body: Body) -> Envelope {
        Envelope {
            group: self.options.tag,
            from: self.options.node,
            to: message.to,
            term: message.term,
            body,
        }
    }
}

fn candidacy(message: &Message) -> Candidacy {
    Candidacy {
        last_index: message.index,
        last_term: message.log_term,
        commit: message.commit,
        commit_term: message.commit_term,
        transfer: is_transfer(message),
    }
}
