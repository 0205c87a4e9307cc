//! Users and their passwords, as `kafka-configs --entity-type users` sees them.

use timberline_kafka::Code;
use timberline_kafka::messages::{alter_user_scram_credentials, describe_user_scram_credentials};
use timberline_login::{Credential, Mechanism};
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1::{
    AlterUserRequest, ListUsersRequest, ScramCredential, ScramMechanism, UserInfo,
};

use crate::kafka::lists::change_each;
use crate::kafka::response::HandlerResult;
use crate::kafka::{Client, error};

/// Converts a Kafka SCRAM mechanism number. The gRPC enum uses the same numbers.
fn mechanism(number: i8) -> Result<(Mechanism, ScramMechanism), ApiError> {
    match ScramMechanism::try_from(i32::from(number)) {
        Ok(ScramMechanism::Sha256) => Ok((Mechanism::Sha256, ScramMechanism::Sha256)),
        Ok(ScramMechanism::Sha512) => Ok((Mechanism::Sha512, ScramMechanism::Sha512)),
        _ => Err(ApiError::invalid("mechanism", "the mechanism is unknown")),
    }
}

pub(in crate::kafka) async fn describe(
    client: &Client,
    request: describe_user_scram_credentials::Request,
    _: i16,
) -> HandlerResult<describe_user_scram_credentials::Response> {
    use describe_user_scram_credentials::{
        CredentialInfo, DescribeUserScramCredentialsResult as Told, Response,
    };
    let mut response = Response::default();
    let known = match client.session.call(ListUsersRequest {}).await {
        Ok(known) => known.users,
        Err(cause) => {
            (response.error_code, response.error_message) = error::code_and_message(&cause);
            return Ok(response);
        }
    };
    let describe_user = |user: &UserInfo| Told {
        user: user.name.clone(),
        credential_infos: user
            .credentials
            .iter()
            .map(|credential| CredentialInfo {
                mechanism: i8::try_from(credential.mechanism).unwrap_or_default(),
                iterations: credential.iterations.cast_signed(),
            })
            .collect(),
        ..Told::default()
    };
    let wanted = request.users.unwrap_or_default();
    if wanted.is_empty() {
        response.results = known.iter().map(describe_user).collect();
        return Ok(response);
    }
    for credential in wanted {
        let found = known.iter().find(|user| user.name == credential.name);
        response.results.push(found.map_or_else(
            || Told {
                user: credential.name.clone(),
                error_code: Code::ResourceNotFound.number(),
                error_message: Some(format!("there is no user {}", credential.name)),
                ..Told::default()
            },
            describe_user,
        ));
    }
    Ok(response)
}

async fn change(client: &Client, request: AlterUserRequest) -> (i16, Option<String>) {
    match client.session.call(request).await {
        Ok(_) => (0, None),
        Err(cause) if cause.reason == Some(Reason::InvalidArgument) => {
            (Code::UnacceptableCredential.number(), Some(cause.message))
        }
        Err(cause) => error::code_and_message(&cause),
    }
}

pub(in crate::kafka) async fn alter(
    client: &Client,
    request: alter_user_scram_credentials::Request,
    _: i16,
) -> HandlerResult<alter_user_scram_credentials::Response> {
    use alter_user_scram_credentials::{AlterUserScramCredentialsResult as Told, Response};
    let mut response = Response::default();
    let deleted = change_each(
        request.deletions,
        |deletion| deletion.name.clone(),
        |deletion| async move {
            let (error_code, error_message) = match mechanism(deletion.mechanism) {
                Err(cause) => error::code_and_message(&cause),
                Ok((_, mechanism)) => {
                    let request = AlterUserRequest {
                        name: deletion.name.clone(),
                        remove: vec![mechanism.into()],
                        ..AlterUserRequest::default()
                    };
                    match change(client, request).await {
                        (code, cause)
                            if code == Code::UnacceptableCredential.number()
                                && !deletion.name.is_empty() =>
                        {
                            (Code::ResourceNotFound.number(), cause)
                        }
                        changed => changed,
                    }
                }
            };
            Told {
                user: deletion.name,
                error_code,
                error_message,
            }
        },
    );
    response.results = deleted.await;
    let set = change_each(
        request.upsertions,
        |upsertion| upsertion.name.clone(),
        |upsertion| async move {
            let (error_code, error_message) = match mechanism(upsertion.mechanism) {
                Err(cause) => error::code_and_message(&cause),
                Ok((hash, mechanism)) => {
                    let credential = Credential::of_salted(
                        hash,
                        upsertion.iterations.cast_unsigned(),
                        upsertion.salt.to_vec(),
                        &upsertion.salted_password,
                    );
                    let request = AlterUserRequest {
                        name: upsertion.name.clone(),
                        // Kafka accepts passwords without a SASL listener.
                        prepare: true,
                        set: vec![ScramCredential {
                            mechanism: mechanism.into(),
                            iterations: credential.iterations,
                            salt: credential.salt.into(),
                            stored_key: credential.stored_key.into(),
                            server_key: credential.server_key.into(),
                        }],
                        ..AlterUserRequest::default()
                    };
                    change(client, request).await
                }
            };
            Told {
                user: upsertion.name,
                error_code,
                error_message,
            }
        },
    );
    response.results.extend(set.await);
    Ok(response)
}
