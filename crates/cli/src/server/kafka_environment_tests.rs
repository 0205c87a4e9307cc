use super::*;

/// Translates `NAME=VALUE` pairs whose names lack the prefix `KAFKA_`.
fn translated(variables: &str) -> Result<Translation, String> {
    let pairs = variables
        .split_whitespace()
        .map(|pair| pair.split_once('=').unwrap());
    let environment: Vec<_> = pairs
        .map(|(name, value)| (format!("KAFKA_{name}"), value.to_owned()))
        .collect();
    translate(&environment, true)
}

#[test]
fn common_variables_give_a_valid_configuration() {
    for (variables, expected) in [
        (
            "NODE_ID=7 PROCESS_ROLES=broker,controller CONTROLLER_QUORUM_VOTERS=7@kafka:9093 \
             LISTENERS=HOST://:9092,DOCKER://localhost:19092,QUORUM://kafka:9093 \
             ADVERTISED_LISTENERS=DOCKER://kafka:19092,HOST://localhost:29092 \
             LISTENER_SECURITY_PROTOCOL_MAP=HOST:PLAINTEXT,DOCKER:PLAINTEXT,SSL:SSL \
             CONTROLLER_LISTENER_NAMES=QUORUM INTER_BROKER_LISTENER_NAME=DOCKER",
            "broker.id=7 listen.kafka=127.0.0.1:19092 listen.kafka_advertise=kafka:19092 kafka.partitions=1 \
             listen.kafka_external=0.0.0.0:9092 listen.kafka_external_advertise=localhost:29092",
        ),
        (
            "CFG_NODE_ID=1 CFG_CONTROLLER_QUORUM_VOTERS=0@a:9093,1@b:9093,2@c:9093 \
             CFG_LISTENERS=PLAINTEXT://:9092,CONTROLLER://:9093",
            "broker.id=2 cluster.seeds=a:9093,b:9093,c:9093 listen.peer=0.0.0.0:9093 listen.peer_advertise=b:9093",
        ),
        (
            "LISTENERS=D://:4,C://:3,B://:2,A://:1 ADVERTISED_LISTENERS=C://c:30 \
             LISTENER_SECURITY_PROTOCOL_MAP=A:PLAINTEXT,B:PLAINTEXT,C:PLAINTEXT,D:PLAINTEXT",
            "listen.kafka_external=0.0.0.0:2 kafka.listeners=C://0.0.0.0:3,D://0.0.0.0:4 \
             kafka.advertised_listeners=C://c:30,D://0.0.0.0:4",
        ),
        (
            "CFG_ADVERTISED_LISTENERS=PLAINTEXT://localhost:29092",
            "listen.kafka=0.0.0.0:9092 listen.kafka_advertise=localhost:29092",
        ),
        (
            "ADVERTISED_LISTENERS=PLAINTEXT://kafka:29092",
            "listen.kafka=0.0.0.0:29092",
        ),
        (
            "LISTENERS=PLAINTEXT://[::1]:9092",
            "listen.kafka=[::1]:9092",
        ),
        (
            "ADVERTISED_HOST_NAME=h ADVERTISED_PORT=1",
            "listen.kafka=0.0.0.0:9092 listen.kafka_advertise=h:1",
        ),
        (
            "ZOOKEEPER_CONNECT=z TLS_SERVICE_HOST=h TLS_PORT=1",
            "listen.kafka=0.0.0.0:9092",
        ),
        (
            "LOG_CLEANUP_POLICY= LOG_RETENTION_MS=1",
            "log.retention_time=none",
        ),
        (
            "LOG_CLEANUP_POLICY=compact LOG_RETENTION_MS=1",
            "log.retention_time=none",
        ),
        (
            "MESSAGE_MAX_BYTES=2147483647 CONNECTIONS_MAX_IDLE_MS=-1",
            "kafka.idle_timeout=86400000ms",
        ),
        (
            "AUTO_CREATE_TOPICS_ENABLE=FALSE",
            "kafka.auto_create_topics=false listen.kafka_advertise=localhost:9092",
        ),
        (
            "LOG_RETENTION_MS=5000 LOG_RETENTION_HOURS=1",
            "log.retention_time=5000ms",
        ),
        (
            "LOG_RETENTION_HOURS=2147483647 LOG_RETENTION_BYTES=-1",
            "log.retention_time=none log.retention_bytes=none",
        ),
        (
            "MESSAGE_MAX_BYTES=200000000",
            "log.max_message_bytes=200000000B",
        ),
    ] {
        let settings = translated(variables).unwrap().settings;
        for (key, value) in expected
            .split_whitespace()
            .map(|pair| pair.split_once('=').unwrap())
        {
            assert_eq!(settings[key], value, "{key} of {variables}");
        }
        let set = settings
            .into_iter()
            .map(|(key, value)| (key.to_owned(), value))
            .collect();
        load(
            None,
            [],
            &Overrides {
                set,
                ..Overrides::default()
            },
        )
        .unwrap();
    }
}

#[test]
fn other_variables_are_reported_and_open_no_port() {
    let translation =
        translated("HEAP_OPTS=-Xmx1g PORT=tcp://10.0.0.1:9092 SSL_KEY_PASSWORD=").unwrap();
    assert!(translation.settings.is_empty());
    assert_eq!(
        translation.warnings,
        ["these variables have no effect: KAFKA_HEAP_OPTS, KAFKA_PORT"]
    );
}

#[test]
fn the_replica_count_of_a_security_topic_is_no_security_setting() {
    translated("CONFLUENT_SECURITY_EVENT_LOGGER_EXPORTER_KAFKA_TOPIC_REPLICAS=1").unwrap();
}

#[test]
fn security_is_never_ignored_and_secrets_are_not_printed() {
    for variables in [
        "LISTENERS=ssl://:9093",
        "ADVERTISED_LISTENERS=SASL_PLAINTEXT://kafka:9092",
        "LISTENERS=A://:9092 LISTENER_SECURITY_PROTOCOL_MAP=A:SASL_SSL",
        "LISTENERS=PLAINTEXT://:9092,CONTROLLER://:9093 LISTENER_SECURITY_PROTOCOL_MAP=CONTROLLER:SSL",
        "LISTENER_SECURITY_PROTOCOL_MAP=PLAINTEXT:SSL",
        "SECURITY_INTER_BROKER_PROTOCOL=SSL",
        "CFG_AUTHORIZER_CLASS_NAME=secret",
        "ALLOW_EVERYONE_IF_NO_ACL_FOUND=false",
        "SUPER_USERS=secret",
        "INTER_BROKER_PROTOCOL=SASL_SSL",
        "CLIENT_PASSWORDS=secret",
        "SSL_KEYSTORE_FILENAME=secret",
        "LISTENER_NAME_A_PLAIN_SASL_JAAS_CONFIG=secret",
        "OPTS=-Djava.security.auth.login.config=secret",
    ] {
        let error = translated(variables).unwrap_err();
        assert!(
            error.contains(SECURITY_ADVICE) && !error.contains("secret"),
            "{error}"
        );
    }
}

#[test]
fn errors_name_the_variable() {
    for variables in [
        "NUM_PARTITIONS=0",
        "NUM_PARTITIONS=1 CFG_NUM_PARTITIONS=2",
        "LOG_RETENTION_MS=soon",
        "NODE_ID=one",
        "ADVERTISED_PORT=290920 ADVERTISED_HOST_NAME=h",
        "ZOOKEEPER_CONNECT=z DEFAULT_REPLICATION_FACTOR=3",
        "PROCESS_ROLES=controller",
        "LISTENERS=localhost:9092",
        "LISTENERS=PLAINTEXT://:1,PLAINTEXT://:2,PLAINTEXT://:3",
        "LISTENER_SECURITY_PROTOCOL_MAP=A:TYPO LISTENERS=A://:9092",
        "CONTROLLER_QUORUM_VOTERS=1@a:9093 NODE_ID=2",
    ] {
        let error = translated(variables).unwrap_err();
        assert!(
            error.contains(variables.split('=').next().unwrap()),
            "{error}"
        );
    }
}

#[test]
fn defaults_follow_the_image_and_doubtful_ones_are_reported() {
    let bitnami = translated("CFG_ZOOKEEPER_CONNECT=z").unwrap();
    assert!(!bitnami.settings.contains_key("listen.kafka_advertise"));
    for (variables, part) in [
        ("NODE_ID=1", "other containers cannot reach"),
        ("OFFSETS_TOPIC_REPLICATION_FACTOR=3", "a cluster of its own"),
        ("PROCESS_ROLES=broker,controller", "a cluster of its own"),
        (
            "NODE_ID=1 CONTROLLER_QUORUM_VOTERS=1@a:9093 DEFAULT_REPLICATION_FACTOR=3 ALLOW_EVERYONE_IF_NO_ACL_FOUND=True",
            "a cluster of its own",
        ),
        (
            "CONTROLLER_QUORUM_BOOTSTRAP_SERVERS=a:9093",
            "a cluster of its own",
        ),
        (
            "AUTHORIZER_CLASS_NAME=kafka.security.authorizer.AclAuthorizer ALLOW_EVERYONE_IF_NO_ACL_FOUND=true SUPER_USERS=User:a",
            "access control stays off",
        ),
    ] {
        let warnings = translated(variables).unwrap().warnings.join("\n");
        assert!(warnings.contains(part), "{warnings}");
    }
    translated("AUTHORIZER_CLASS_NAME=com.example.Own ALLOW_EVERYONE_IF_NO_ACL_FOUND=true")
        .unwrap_err();
}

#[test]
fn a_listener_name_is_used_once() {
    for variable in ["LISTENERS", "ADVERTISED_LISTENERS"] {
        let twice = translated(&format!("{variable}=PLAINTEXT://:1,PLAINTEXT://:2"));
        let expected = format!("KAFKA_{variable} has the name PLAINTEXT twice");
        assert_eq!(twice.err(), Some(expected));
    }
}

#[test]
fn a_single_voter_that_may_be_another_broker_is_reported() {
    for (node, warns) in [("", true), ("NODE_ID=1", false)] {
        let translation = translated(&format!("CONTROLLER_QUORUM_VOTERS=1@a:9093 {node}"));
        let warnings = translation.unwrap().warnings.join(" ");
        assert_eq!(warnings.contains("a cluster of its own"), warns);
    }
}

#[test]
fn a_mounted_server_properties_is_refused() {
    let root = tempfile::tempdir().unwrap();
    let directory = root.path().join("mnt/shared/config");
    std::fs::create_dir_all(&directory).unwrap();
    check_no_properties(root.path()).unwrap();
    std::fs::write(directory.join("server.properties"), "super.users=User:a\n").unwrap();
    let error = check_no_properties(root.path()).unwrap_err();
    assert!(
        error.contains("config/server.properties is not read"),
        "{error}"
    );
}
