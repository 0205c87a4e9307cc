//! Per-broker rate quotas for users and clients.

use timberline_proto::error::ApiError;
use timberline_proto::v1;

/// The default entity, used by any name without its own quota.
const DEFAULT_ENTITY: &str = "*";
/// Maximum length of a user name or client ID, in bytes.
const NAME_BYTES_MAX: usize = 249;

/// The subject of a quota: a user, a client ID, or both. `*` is the default.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Entity {
    pub user: Option<String>,
    pub client: Option<String>,
}

/// Quota rates per second and broker, in bytes or thread microseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Limits {
    pub produce: Option<u64>,
    pub consume: Option<u64>,
    pub requests: Option<u64>,
}

/// The resource that a quota limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Flow {
    /// Bytes of records that are written.
    Produce,
    /// Bytes of records that are read.
    Consume,
    /// Microseconds for which requests keep a thread busy.
    Requests,
}

impl Limits {
    pub fn of(self, flow: Flow) -> Option<u64> {
        match flow {
            Flow::Produce => self.produce,
            Flow::Consume => self.consume,
            Flow::Requests => self.requests,
        }
    }
}

/// # Errors
/// `INVALID_ARGUMENT`.
pub fn read_quota(proto: &v1::Quota) -> Result<(Entity, Limits), ApiError> {
    let names = [("user", &proto.user), ("client_id", &proto.client_id)];
    if names.iter().all(|(_, name)| name.is_none()) {
        let message = "a quota requires a user, a client ID, or both";
        return Err(ApiError::invalid("user", message));
    }
    for (field, name) in names {
        let fits = |name: &String| (1..=NAME_BYTES_MAX).contains(&name.len());
        if !name.as_ref().is_none_or(fits) {
            let message = format!("a name must have 1 to {NAME_BYTES_MAX} bytes");
            return Err(ApiError::invalid(field, message));
        }
    }
    let limits = [
        ("produce_bytes", proto.produce_bytes),
        ("consume_bytes", proto.consume_bytes),
        ("request_micros", proto.request_micros),
    ];
    if let Some((field, _)) = limits.iter().find(|(_, limit)| *limit == Some(0)) {
        let message = "a quota must be at least 1; use a deny ACL to block access";
        return Err(ApiError::invalid(*field, message));
    }
    let entity = Entity {
        user: proto.user.clone(),
        client: proto.client_id.clone(),
    };
    let limits = Limits {
        produce: proto.produce_bytes,
        consume: proto.consume_bytes,
        requests: proto.request_micros,
    };
    Ok((entity, limits))
}

/// Converts to the form used by the API and the metadata log.
pub fn quota_to_proto(entity: &Entity, limits: Limits) -> v1::Quota {
    v1::Quota {
        user: entity.user.clone(),
        client_id: entity.client.clone(),
        produce_bytes: limits.produce,
        consume_bytes: limits.consume,
        request_micros: limits.requests,
    }
}

/// Returns the most specific quota that applies, and the entity that shares it.
pub fn limit(
    quotas: &rpds::RedBlackTreeMapSync<Entity, Limits>,
    user: &str,
    client: &str,
    flow: Flow,
) -> Option<(Entity, u64)> {
    // Defaults do not apply to empty names.
    let ways = |name| match name {
        "" => vec![None],
        name => vec![Some(name), Some(DEFAULT_ENTITY), None],
    };
    let (users, clients) = (ways(user), ways(client));
    let pairs = users
        .iter()
        .flat_map(|user| clients.iter().map(move |client| (*user, *client)));
    for (by_user, by_client) in pairs {
        let key = Entity {
            user: by_user.map(str::to_owned),
            client: by_client.map(str::to_owned),
        };
        let found = quotas.get(&key).and_then(|limits| limits.of(flow));
        if let Some(rate) = found {
            let shared = Entity {
                user: by_user.map(|_| user.to_owned()),
                client: by_client.map(|_| client.to_owned()),
            };
            return Some((shared, rate));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn most_specific_quota_applies_and_defaults_are_not_shared() {
        let entity = |user: &str, client: &str| Entity {
            user: (!user.is_empty()).then(|| user.to_owned()),
            client: (!client.is_empty()).then(|| client.to_owned()),
        };
        let produce = |rate| Limits {
            produce: Some(rate),
            ..Limits::default()
        };
        let quotas = rpds::RedBlackTreeMapSync::from_iter([
            (entity("ann", "app"), produce(1)),
            (entity("ann", ""), produce(2)),
            (entity("*", ""), produce(3)),
            (entity("", "batch"), produce(4)),
        ]);
        let find = |user, client| limit(&quotas, user, client, Flow::Produce);
        assert_eq!(find("ann", "app"), Some((entity("ann", "app"), 1)));
        assert_eq!(find("ann", "other"), Some((entity("ann", ""), 2)));
        assert_eq!(find("bob", "batch"), Some((entity("bob", ""), 3)));
        assert_eq!(find("", "batch"), Some((entity("", "batch"), 4)));
        assert_eq!(find("", "other"), None);
        assert_eq!(limit(&quotas, "ann", "app", Flow::Consume), None);
    }
}
