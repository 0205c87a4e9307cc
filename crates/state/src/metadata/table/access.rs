//! Applies user, ACL and quota commands.

use std::sync::Arc;

use bytes::Bytes;
use timberline_proto::internal as pb;
use timberline_proto::v1::Quota;

use super::{Rejected, Table};
use crate::access::{Acl, Limits, User, read_quota};

impl Table {
    /// Sets the secret unless one exists.
    pub(super) fn set_secret(&mut self, secret: &Bytes) {
        if self.access.secret.is_empty() && !secret.is_empty() {
            Arc::make_mut(&mut self.access).secret = secret.clone();
        }
    }

    pub(super) fn alter_user(&mut self, alter: &pb::AlterUser) {
        let users = &mut Arc::make_mut(&mut self.access).users;
        if alter.credentials.is_empty() {
            users.remove_mut(&alter.name);
            return;
        }
        let mut user: User = users.get(&alter.name).cloned().unwrap_or_default();
        user.credentials.clone_from(&alter.credentials);
        users.insert_mut(alter.name.clone(), user);
    }

    pub(super) fn alter_acls(&mut self, alter: &pb::AlterAcls) -> Result<(), Rejected> {
        let read = |acls: &[timberline_proto::v1::Acl]| {
            let all: Result<Vec<Acl>, _> = acls.iter().map(Acl::read).collect();
            all.map_err(|_| Rejected::Malformed("an ACL"))
        };
        let (add, remove) = (read(&alter.add)?, read(&alter.remove)?);
        if add.is_empty() && remove.is_empty() {
            return Ok(());
        }
        let acls = &mut Arc::make_mut(&mut self.access).acls;
        for acl in &remove {
            acls.remove(acl);
        }
        add.into_iter().for_each(|acl| acls.insert(acl));
        Ok(())
    }

    pub(super) fn alter_quota(&mut self, quota: &Quota) -> Result<(), Rejected> {
        let read = read_quota(quota).map_err(|_| Rejected::Malformed("a quota"))?;
        let (entity, limits) = read;
        let quotas = &mut Arc::make_mut(&mut self.access).quotas;
        match limits == Limits::default() {
            true => _ = quotas.remove_mut(&entity),
            false => quotas.insert_mut(entity, limits),
        }
        Ok(())
    }

    pub(super) fn users_to(&self) -> Vec<pb::AlterUser> {
        let users = self.access.users.iter();
        users
            .map(|(name, user)| pb::AlterUser {
                name: name.clone(),
                credentials: user.credentials.clone(),
            })
            .collect()
    }
}
