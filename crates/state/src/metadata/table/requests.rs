//! The newest request IDs, so that a retried change is applied once.

use std::collections::{HashMap, VecDeque};
use std::fmt;
use std::sync::Arc;

use uuid::Uuid;
use uuid::fmt::Hyphenated;

/// The number of request IDs retained. The oldest is evicted first.
pub const RETAINED_REQUESTS_MAX: usize = 4096;

/// A request ID. Two values are equal exactly when their strings are equal.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum RequestId {
    /// An ID in the UUID format that clients send. Stored inline to avoid heap fragmentation.
    Uuid(Uuid),
    Other(Arc<str>),
}

impl From<&str> for RequestId {
    fn from(text: &str) -> RequestId {
        let is_as_printed =
            text.len() == Hyphenated::LENGTH && !text.bytes().any(|byte| byte.is_ascii_uppercase());
        match Uuid::try_parse(text) {
            Ok(id) if is_as_printed => RequestId::Uuid(id),
            _ => RequestId::Other(text.into()),
        }
    }
}

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RequestId::Uuid(id) => id.hyphenated().fmt(f),
            RequestId::Other(text) => text.fmt(f),
        }
    }
}

/// Applied requests, each with the ID of the affected object.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Requests {
    affected: HashMap<RequestId, Uuid>,
    /// The request IDs, oldest first.
    order: VecDeque<RequestId>,
}

impl Requests {
    pub(super) fn get(&self, request: &str) -> Option<Uuid> {
        self.affected.get(&request.into()).copied()
    }

    pub(super) fn remember(&mut self, request: &str, concerned: Uuid) {
        if self.order.len() == RETAINED_REQUESTS_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.affected.remove(&oldest);
        }
        let request = RequestId::from(request);
        self.order.push_back(request.clone());
        self.affected.insert(request, concerned);
    }

    /// Iterates over the applied requests, oldest first.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&RequestId, Uuid)> {
        let concerned = |request| self.affected.get(request).copied().unwrap_or_default();
        self.order
            .iter()
            .map(move |request| (request, concerned(request)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn different_spellings_of_a_uuid_are_distinct_and_preserved() {
        let id = Uuid::from_u128(0xabcdef << 64);
        let texts = [
            id.to_string(),
            id.to_string().to_uppercase(),
            id.simple().to_string(),
            id.braced().to_string(),
            id.urn().to_string(),
            "x".repeat(Hyphenated::LENGTH),
        ];
        let mut requests = Requests::default();
        for (text, number) in texts.iter().zip(1..) {
            assert_eq!(requests.get(text), None, "{text}");
            requests.remember(text, Uuid::from_u128(number));
            assert_eq!(requests.get(text), Some(Uuid::from_u128(number)));
        }
        let listed: Vec<_> = requests.iter().map(|(id, _)| id.to_string()).collect();
        assert_eq!(listed, texts);
        assert_eq!(RequestId::from(texts[0].as_str()), RequestId::Uuid(id));
    }
}
