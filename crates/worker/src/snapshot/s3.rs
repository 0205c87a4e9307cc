//! Opens an S3 bucket, and makes the fallback to the instance metadata service visible.

use std::sync::Arc;
use std::time::Duration;

use object_store::CredentialProvider;
use object_store::aws::{
    AmazonS3, AmazonS3Builder, AmazonS3ConfigKey as Key, AwsCredential, AwsCredentialProvider,
};

use crate::error::BoxError;

/// Outside EC2 the service may never respond, and the request's own timeout would not name it.
const METADATA_TIMEOUT: Duration = Duration::from_secs(10);
const NO_KEYS: &str = "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY are not set";

pub(super) fn open(bucket: &str) -> Result<AmazonS3, BoxError> {
    let disabled = std::env::var("AWS_EC2_METADATA_DISABLED").unwrap_or_default();
    build(
        AmazonS3Builder::from_env().with_bucket_name(bucket),
        &disabled,
    )
}

fn build(builder: AmazonS3Builder, metadata_disabled: &str) -> Result<AmazonS3, BoxError> {
    let store = builder.clone().build()?;
    let has = |key| builder.get_config_value(&key).is_some();
    if has(Key::AccessKeyId)
        || has(Key::WebIdentityTokenFile) && has(Key::RoleArn)
        || has(Key::ContainerCredentialsRelativeUri)
        || has(Key::ContainerCredentialsFullUri) && has(Key::ContainerAuthorizationTokenFile)
    {
        return Ok(store);
    }
    let is_enabled = !metadata_disabled.trim().eq_ignore_ascii_case("true");
    let service = InstanceMetadata(is_enabled.then(|| Arc::clone(store.credentials())));
    Ok(builder.with_credentials(Arc::new(service)).build()?)
}

/// The service's credentials, unless it is disabled.
#[derive(Debug)]
struct InstanceMetadata(Option<AwsCredentialProvider>);

#[async_trait::async_trait]
impl CredentialProvider for InstanceMetadata {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        let problem = match &self.0 {
            None => "is disabled by AWS_EC2_METADATA_DISABLED".to_owned(),
            Some(service) => {
                match tokio::time::timeout(METADATA_TIMEOUT, service.get_credential()).await {
                    Ok(Ok(credential)) => return Ok(credential),
                    Ok(Err(error)) => format!("gave no credentials: {error}"),
                    Err(_) => format!("did not respond within {METADATA_TIMEOUT:?}"),
                }
            }
        };
        let source = format!("{NO_KEYS}, and the instance metadata service {problem}").into();
        Err(object_store::Error::Generic {
            store: "S3",
            source,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use axum::http::{StatusCode, Uri};

    use super::*;

    /// Returns the key ID or the error, and the number of requests to a mock service on loopback.
    async fn key_id(
        builder: AmazonS3Builder,
        disabled: &str,
        status: StatusCode,
    ) -> (String, usize) {
        let requests = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&requests);
        let mock = axum::Router::new().fallback(move |uri: Uri| async move {
            counter.fetch_add(1, Ordering::Relaxed);
            let keys = r#"{"AccessKeyId":"from-role","SecretAccessKey":"s","Token":"t","Expiration":"2099-01-01T00:00:00Z"}"#;
            (status, if uri.path().ends_with("/role") { keys } else { "role" })
        });
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(axum::serve(listener, mock).into_future());
        let builder = builder
            .with_bucket_name("b")
            .with_endpoint(&url)
            .with_metadata_endpoint(&url);
        let found = build(builder, disabled)
            .unwrap()
            .credentials()
            .get_credential()
            .await;
        let text = found.map_or_else(|error| error.to_string(), |found| found.key_id.clone());
        (text, requests.load(Ordering::Relaxed))
    }

    #[tokio::test]
    async fn the_metadata_service_is_a_named_and_optional_fallback() {
        let none = AmazonS3Builder::new;
        assert_eq!(key_id(none(), "", StatusCode::OK).await.0, "from-role");
        let (error, _) = key_id(none(), "false", StatusCode::NOT_FOUND).await;
        assert!(
            error.contains("instance metadata service gave no"),
            "{error}"
        );
        let (error, requests) = key_id(none(), "True", StatusCode::OK).await;
        assert!(
            error.contains("AWS_EC2_METADATA_DISABLED") && requests == 0,
            "{error}"
        );
        let keys = none()
            .with_access_key_id("explicit")
            .with_secret_access_key("s");
        assert_eq!(
            key_id(keys, "true", StatusCode::OK).await,
            ("explicit".to_owned(), 0)
        );
    }
}
