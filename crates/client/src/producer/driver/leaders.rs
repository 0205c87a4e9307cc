//! Who leads what: topics looked up, leaders followed by their epochs, topics that are gone.

use std::sync::Arc;
use std::time::Instant;

use timberline_proto::error::{ApiError, Reason};

use super::{Command, Driver, Lookup};
use crate::backoff::Backoff;
use crate::client::LeaderHint;
use crate::error::{Error, Result};
use crate::metadata::TopicView;
use crate::producer::core::{RouteId, SlotId};

impl Driver {
    /// Looks a topic up, unless that is under way or was just done.
    pub(super) fn locate(&mut self, topic: Arc<str>) {
        let options = &self.shared.options;
        let now = Instant::now();
        let lookup = self.lookups.entry(topic.clone()).or_insert_with(|| Lookup {
            task: None,
            not_before: now,
            backoff: Backoff::new(options.retry_backoff, options.retry_backoff_max),
        });
        if lookup.task.is_some() {
            return;
        }
        let pause = lookup.not_before.saturating_duration_since(now);
        lookup.not_before = now + pause + lookup.backoff.next_exact();
        let client = self.client.clone();
        let reply = self.to_self.clone();
        let task = tokio::spawn(async move {
            tokio::time::sleep(pause).await;
            let view = client.fetch_topic(&topic).await;
            let _ = reply.send(Command::Located(topic, view)).await;
        });
        lookup.task = Some(task.abort_handle());
    }

    /// A broker leaves. What it was asked just before may wait until it is gone: others are asked instead.
    pub(super) fn ask_others(&mut self, id: RouteId) {
        self.client.leave(&self.routes[id as usize].address);
        let mut asked = Vec::new();
        for (topic, lookup) in &mut self.lookups {
            if let Some(task) = lookup.task.take() {
                task.abort();
                lookup.not_before = Instant::now();
                asked.push(topic.clone());
            }
        }
        for topic in asked {
            self.locate(topic);
        }
    }

    pub(super) fn on_located(&mut self, topic: &Arc<str>, view: Result<Arc<TopicView>>) {
        if let Some(lookup) = self.lookups.get_mut(topic) {
            lookup.task = None;
        }
        match view {
            Ok(view) => {
                // More partitions, or another topic of the same name.
                if let Err(error) = self.shared.adopt(&view) {
                    tracing::warn!(%error, %topic, "could not register the topic with the producer");
                }
                self.learn_slots();
                self.apply_leaders(&view);
                self.locate_if_stranded(topic);
            }
            Err(error) if error.reason() == Some(Reason::UnknownTopic) => {
                self.topic_gone(topic, None, &error);
            }
            Err(error) => {
                tracing::debug!(%error, %topic, "metadata not available");
                self.serve_topic(topic);
                self.locate_if_stranded(topic);
            }
        }
    }

    /// Looks a topic up again, a little later, while something of it can't be sent.
    fn locate_if_stranded(&mut self, topic: &Arc<str>) {
        let stranded = |slot: usize| {
            self.slots[slot].partition.topic_name == *topic && self.core.is_stranded(slot as SlotId)
        };
        if (0..self.slots.len()).any(stranded) {
            self.locate(topic.clone());
        } else if (0..self.slots.len()).all(|slot| !self.is_leaderless(topic, slot))
            && let Some(lookup) = self.lookups.get_mut(topic)
        {
            lookup.backoff.reset();
        }
    }

    fn is_leaderless(&self, topic: &str, slot: usize) -> bool {
        *self.slots[slot].partition.topic_name == *topic
            && self.core.route_of(slot as SlotId).is_none()
    }

    /// Fails what waits for a topic that is not there, except for the one with the id `but`.
    fn topic_gone(&mut self, topic: &str, but: Option<&[u8]>, error: &Error) {
        for slot in 0..self.slots.len() {
            let partition = self.slots[slot].partition.clone();
            if &*partition.topic_name != topic || but == Some(&partition.topic_id[..]) {
                continue;
            }
            self.shared.forget(topic, &partition.topic_id);
            for batch in partition.take() {
                self.enqueue(slot as SlotId, batch);
            }
            self.core
                .fail_gone(slot as SlotId, error, &mut self.actions);
            self.act();
        }
    }

    fn serve_topic(&mut self, topic: &str) {
        for slot in 0..self.slots.len() {
            if &*self.slots[slot].partition.topic_name == topic {
                self.serve(slot as SlotId, false);
            }
        }
    }

    pub(super) fn apply_leaders(&mut self, view: &TopicView) {
        let topic_id = &view.info.topic_id.0[..];
        let mut replaced = false;
        for slot in 0..self.slots.len() {
            let partition = self.slots[slot].partition.clone();
            if *partition.topic_name != *view.info.name {
                continue;
            }
            if partition.topic_id != topic_id {
                replaced = true;
                continue;
            }
            let number = partition.partition as usize;
            let leader = view.leaders.get(number).cloned().flatten();
            let told = view.info.partitions.get(number);
            let epoch = told.map_or(-1, |told| told.leader_epoch);
            self.follow(slot as SlotId, leader.as_deref(), epoch);
        }
        if replaced {
            let message = format!("topic {} was deleted and recreated", view.info.name);
            let error = ApiError::new(Reason::UnknownTopic, message).into();
            self.topic_gone(&view.info.name, Some(topic_id), &error);
        }
        self.serve_topic(&view.info.name);
    }

    /// Sends a slot's batches to this leader from now on; `None`: nobody leads. Knowledge of an older epoch changes
    /// nothing. What a deposed leader has not answered is sent again to its successor.
    pub(super) fn follow(&mut self, slot: SlotId, leader: Option<&str>, epoch: i32) {
        let known = self.slots[slot as usize].leader_epoch;
        let old = self.core.route_of(slot);
        if epoch < known {
            return;
        }
        // In the same epoch, who is reached was not told for nothing.
        let kept = old.filter(|&old| leader.is_none() && epoch == known && self.core.is_up(old));
        let new = kept.or_else(|| leader.map(|address| self.route(address)));
        self.slots[slot as usize].leader_epoch = epoch;
        if let Some(old) = old.filter(|_| epoch > known && old != new) {
            self.core.moved(slot, old);
        }
        self.core.set_route(slot, new);
        self.note_reached(slot);
    }

    /// Whether records that have the choice may go to the slot's partition, and how far they go.
    pub(super) fn note_reached(&self, slot: SlotId) {
        let route = self.core.route_of(slot);
        let route = route.map(|route| &self.routes[route as usize]);
        let partition = &self.slots[slot as usize].partition;
        partition.set_reached(route.is_some_and(|route| !route.is_away));
        partition.enlarge_batches(route.map_or(0, |route| route.batch_bytes));
    }

    /// Nothing is sent to partitions that records pass by, so that nobody would notice when they are reached again.
    pub(super) fn look_for_passed_by(&mut self) {
        for topic in self.shared.take_passed_by() {
            let mut unknown = false;
            for slot in 0..self.slots.len() {
                if self.slots[slot].partition.topic_name != topic {
                    continue;
                }
                match self.core.route_of(slot as SlotId) {
                    Some(route) if self.routes[route as usize].is_away => self.connect(route),
                    Some(_) => {}
                    None => unknown = true,
                }
            }
            if unknown {
                self.locate(topic);
            }
        }
    }

    /// Whether a refusal on a route says where to go on. Epochs rise, and nobody goes back to who refused in the same one,
    /// so no two brokers can send a batch back and forth.
    pub(super) fn follow_hint(
        &mut self,
        slot: SlotId,
        refused_by: RouteId,
        hint: &LeaderHint,
    ) -> bool {
        let known = self.slots[slot as usize].leader_epoch;
        if hint.epoch > known {
            self.follow(slot, Some(&hint.address), hint.epoch);
            return true;
        }
        // Those behind the first that was refused say the same.
        let now = self.core.route_of(slot).filter(|&now| now != refused_by);
        hint.epoch == known
            && now.is_some_and(|now| *self.routes[now as usize].address == *hint.address)
    }

    /// The leaders of these partitions may be others now.
    pub(super) fn locate_all_of(&mut self, route: RouteId) {
        let on_route = |&slot: &usize| self.core.route_of(slot as SlotId) == Some(route);
        let mut topics: Vec<_> = (0..self.slots.len())
            .filter(on_route)
            .map(|slot| self.slots[slot].partition.topic_name.clone())
            .collect();
        topics.sort();
        topics.dedup();
        for topic in topics {
            self.locate(topic);
        }
    }
}
