//! All ACLs, indexed so that an authorization check examines only a few.
//!
//! A change shares almost all of its memory with the previous version, which readers still use.

use std::collections::BTreeMap;

use rpds::{HashTrieMapSync, RedBlackTreeMapSync, RedBlackTreeSetSync};

use super::{Acl, AclPattern, AclResource};

/// Each list is sorted.
pub(super) type ByUser = HashTrieMapSync<String, Vec<Acl>>;

/// The ACLs of one type of resource.
#[derive(Clone, Debug, Default)]
pub(super) struct ResourceAcls {
    pub(super) literal: HashTrieMapSync<String, ByUser>,
    pub(super) prefixed: HashTrieMapSync<String, ByUser>,
    /// The number of prefixed ACLs by the length of their prefix.
    pub(super) lengths: RedBlackTreeMapSync<usize, usize>,
}

impl ResourceAcls {
    fn update(&mut self, acl: &Acl, is_added: bool) {
        let by_name = match acl.pattern {
            AclPattern::Prefixed => {
                let length = acl.name.len();
                let known = self.lengths.get(&length).copied().unwrap_or(0);
                match if is_added { known + 1 } else { known - 1 } {
                    0 => _ = self.lengths.remove_mut(&length),
                    count => self.lengths.insert_mut(length, count),
                }
                &mut self.prefixed
            }
            _ => &mut self.literal,
        };
        let mut by_user = by_name.get(&acl.name).cloned().unwrap_or_default();
        let mut list = by_user.get(&acl.user).cloned().unwrap_or_default();
        match list.binary_search(acl) {
            Ok(at) => _ = list.remove(at),
            Err(at) => list.insert(at, acl.clone()),
        }
        match list.is_empty() {
            true => _ = by_user.remove_mut(&acl.user),
            false => by_user.insert_mut(acl.user.clone(), list),
        }
        match by_user.is_empty() {
            true => _ = by_name.remove_mut(&acl.name),
            false => by_name.insert_mut(acl.name.clone(), by_user),
        }
    }
}

/// A set of ACLs.
#[derive(Clone, Debug, Default)]
pub struct Acls {
    all: RedBlackTreeSetSync<Acl>,
    by_resource: BTreeMap<AclResource, ResourceAcls>,
}

impl PartialEq for Acls {
    fn eq(&self, other: &Acls) -> bool {
        self.all == other.all
    }
}

impl Acls {
    pub fn insert(&mut self, acl: Acl) {
        if !self.all.contains(&acl) {
            self.by_resource
                .entry(acl.resource)
                .or_default()
                .update(&acl, true);
            self.all.insert_mut(acl);
        }
    }

    pub fn remove(&mut self, acl: &Acl) {
        if self.all.remove_mut(acl) {
            self.by_resource
                .entry(acl.resource)
                .or_default()
                .update(acl, false);
        }
    }

    /// In ascending order.
    pub fn iter(&self) -> impl Iterator<Item = &Acl> {
        self.all.iter()
    }

    pub fn len(&self) -> usize {
        self.all.size()
    }

    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(super) fn of(&self, resource: AclResource) -> Option<&ResourceAcls> {
        self.by_resource.get(&resource)
    }
}

impl FromIterator<Acl> for Acls {
    fn from_iter<I: IntoIterator<Item = Acl>>(acls: I) -> Acls {
        let mut set = Acls::default();
        acls.into_iter().for_each(|acl| set.insert(acl));
        set
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::AclOperation;

    #[test]
    fn a_removal_leaves_nothing_in_the_index_and_changes_no_earlier_version() {
        let acl = |(pattern, user): (_, &str)| Acl {
            resource: AclResource::Topic,
            name: "logs".to_owned(),
            pattern,
            user: user.to_owned(),
            host: "*".to_owned(),
            operation: AclOperation::Read,
            deny: false,
        };
        let all = [
            (AclPattern::Prefixed, "ann"),
            (AclPattern::Prefixed, "bob"),
            (AclPattern::Literal, "ann"),
        ]
        .map(acl);
        let before = Acls::from_iter(all.iter().chain(&all).cloned());
        let mut after = before.clone();
        all.iter().chain(&all).for_each(|acl| after.remove(acl));
        let sizes = |acls: &Acls| {
            let topics = acls.of(AclResource::Topic).unwrap();
            [
                acls.len(),
                topics.literal.size(),
                topics.prefixed.size(),
                topics.lengths.size(),
            ]
        };
        assert_eq!([sizes(&before), sizes(&after)], [[3, 1, 1, 1], [0; 4]]);
    }
}
