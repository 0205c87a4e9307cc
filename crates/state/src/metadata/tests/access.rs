use prost::Message;
use timberline_proto::v1::{
    Acl, AclOperation, AclPattern, AclResource, AlterAclsRequest, AlterUserRequest, Quota,
    ScramCredential, ScramMechanism,
};

use super::*;
use crate::access::{Entity, Limits};

/// A user, two ACLs and a quota, as encoded by the first version that supported them.
const WRITTEN: [&str; 3] = [
    "b201620a03616e6e125b08011080201a1001010101010101010101010101010101222002020202020202020202020202020202020202020202020202020202020202022a200303030303030303030303030303030303030303030303030303030303030303",
    "ba01300a16080212066f726465727318032203616e6e2a012a30030a16080212046c6f672d18042203616e6e2a012a30033801",
    "c201080a03616e6e18e807",
];

fn credential(mechanism: ScramMechanism, bytes: usize) -> ScramCredential {
    ScramCredential {
        mechanism: mechanism.into(),
        iterations: 4096,
        salt: vec![1; 16].into(),
        stored_key: vec![2; bytes].into(),
        server_key: vec![3; bytes].into(),
    }
}

fn sample_acl(name: &str, pattern: AclPattern, deny: bool) -> Acl {
    Acl {
        resource: AclResource::Topic.into(),
        name: name.to_owned(),
        pattern: pattern.into(),
        user: "ann".to_owned(),
        host: "*".to_owned(),
        operation: AclOperation::Read.into(),
        deny,
    }
}

fn planned(table: &Table) -> [Command; 3] {
    let user = AlterUserRequest {
        name: "ann".to_owned(),
        set: vec![credential(ScramMechanism::Sha256, 32)],
        ..Default::default()
    };
    let acls = AlterAclsRequest {
        add: vec![
            sample_acl("orders", AclPattern::Literal, false),
            sample_acl("log-", AclPattern::Prefixed, true),
        ],
        ..Default::default()
    };
    let quota = Quota {
        user: Some("ann".to_owned()),
        produce_bytes: Some(1000),
        ..Default::default()
    };
    [
        plan::alter_user(table, &user).unwrap(),
        plan::alter_acls(table, &acls).unwrap(),
        plan::alter_quota(table, Some(&quota)).unwrap(),
    ]
}

#[test]
fn users_acls_and_quotas_survive_a_snapshot() {
    let mut table = bootstrapped();
    for planned in planned(&table) {
        table.apply(NEXT, &command("", planned)).unwrap();
    }
    let access = table.access();
    assert_eq!((access.users.size(), access.acls.len()), (1, 2));
    let limits = access.quotas.values().next().unwrap();
    assert_eq!(limits.produce, Some(1000));
    let snapshot = Command::Image(table.snapshot());
    let mut again = Table::default();
    again.apply(NEXT, &command("", snapshot)).unwrap();
    assert_eq!(again, table);
    // Removing the last password removes the user.
    let removal = AlterUserRequest {
        name: "ann".to_owned(),
        remove: vec![ScramMechanism::Sha256.into()],
        ..Default::default()
    };
    let removed = plan::alter_user(&table, &removal).unwrap();
    table.apply(NEXT, &command("", removed)).unwrap();
    assert!(table.access().users.is_empty());
    assert!(plan::alter_user(&table, &removal).is_err());
    let none = Quota {
        user: Some("ann".to_owned()),
        ..Default::default()
    };
    let lifted = plan::alter_quota(&table, Some(&none)).unwrap();
    table.apply(NEXT, &command("", lifted)).unwrap();
    assert!(table.access().quotas.is_empty());
}

#[test]
fn invalid_users_and_credentials_are_rejected() {
    let table = bootstrapped();
    let with = |name: &str, credential: ScramCredential| AlterUserRequest {
        name: name.to_owned(),
        set: vec![credential],
        ..Default::default()
    };
    let good = credential(ScramMechanism::Sha512, 64);
    assert!(plan::alter_user(&table, &with("ann", good.clone())).is_ok());
    for name in ["", "*", "a:b", "a,b", "a b", "ann\u{e9}", &"a".repeat(250)] {
        let rejected = plan::alter_user(&table, &with(name, good.clone()));
        assert!(rejected.is_err(), "{name}");
    }
    for (iterations, salt, key) in [
        (100, 16, 64),
        (1 << 20, 16, 64),
        (4096, 0, 64),
        (4096, 16, 9),
    ] {
        let bad = ScramCredential {
            iterations,
            salt: vec![0; salt].into(),
            stored_key: vec![0; key].into(),
            ..good.clone()
        };
        assert!(plan::alter_user(&table, &with("ann", bad)).is_err());
    }
}

#[test]
fn first_version_encoding_is_readable() {
    let mut table = bootstrapped();
    for (text, planned) in WRITTEN.iter().zip(planned(&table)) {
        let bytes: Vec<u8> = (0..text.len() / 2)
            .map(|at| u8::from_str_radix(&text[2 * at..2 * at + 2], 16).unwrap())
            .collect();
        let written = pb::MetadataCommand::decode(&bytes[..]).unwrap();
        let now = command("", planned);
        let hex = |bytes: Vec<u8>| bytes.iter().map(|b| format!("{b:02x}")).collect::<String>();
        assert_eq!(written, now, "{}", hex(now.encode_to_vec()));
        table.apply(NEXT, &written).unwrap();
    }
    let entity = Entity {
        user: Some("ann".to_owned()),
        client: None,
    };
    let limits = Limits {
        produce: Some(1000),
        ..Limits::default()
    };
    assert_eq!(table.access().quotas.get(&entity), Some(&limits));
}

#[test]
fn quotas_can_be_changed_and_removed_at_the_limit() {
    let quota = |user: usize, produce_bytes| Quota {
        user: Some(format!("user-{user}")),
        produce_bytes,
        ..Quota::default()
    };
    let mut table = bootstrapped();
    for user in 0..crate::access::QUOTAS_MAX {
        let set = Command::AlterQuota(quota(user, Some(1)));
        table.apply(NEXT, &command("", set)).unwrap();
    }
    let one_more = quota(crate::access::QUOTAS_MAX, Some(1));
    assert!(plan::alter_quota(&table, Some(&one_more)).is_err());
    for limit in [Some(2), None] {
        assert!(plan::alter_quota(&table, Some(&quota(0, limit))).is_ok());
    }
}
