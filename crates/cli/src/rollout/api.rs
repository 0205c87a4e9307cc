//! The requests to the Kubernetes API, with the pod's service account.
//!
//! **Invariant.** A change of a pod names its UID, so it never affects a successor of that pod.

use std::path::Path;
use std::time::Duration;

use reqwest::header::CONTENT_TYPE;
use reqwest::{Certificate, Client, Method, Url};
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::{Value, json};

use super::objects::{
    self, ConfigMap, MAY_JOIN_ANNOTATION, OWN_NODE_LABEL, PodList, SEPARATE_NODES_ANNOTATION,
    StatefulSet,
};
use super::plan::Pod;
use crate::failure::Failure;

const SERVICE_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// Shorter than the timeout of the chart's probe, so that Kubernetes shows the error.
const TIMEOUT: Duration = Duration::from_secs(4);

pub(super) struct Api {
    client: Client,
    server: Url,
    namespace: String,
}

fn credential(name: &str) -> Result<String, Failure> {
    let path = Path::new(SERVICE_ACCOUNT).join(name);
    let text = std::fs::read_to_string(&path);
    let text = text.map_err(|error| Failure::failed(format!("{}: {error}", path.display())))?;
    Ok(text.trim().to_owned())
}

fn unreachable(error: reqwest::Error) -> Failure {
    let mut cause: &dyn std::error::Error = &error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    Failure::failed(format!("cannot reach the Kubernetes API: {cause}"))
        .next("Check that no NetworkPolicy keeps this pod from the API server.")
}

impl Api {
    pub(super) fn in_cluster() -> Result<Api, Failure> {
        let variable = |name| std::env::var(format!("KUBERNETES_SERVICE_{name}")).ok();
        let server = variable("HOST").zip(variable("PORT"));
        let server = server.and_then(|(host, port)| match host.contains(':') {
            true => Url::parse(&format!("https://[{host}]:{port}")).ok(),
            false => Url::parse(&format!("https://{host}:{port}")).ok(),
        });
        let server = server.ok_or_else(|| {
            Failure::failed("this command runs only in a Kubernetes pod").next(
                "Run it with `kubectl exec deployment/RELEASE-timberline-rollout -- /timberline rollout status`.",
            )
        })?;
        let trusted = Certificate::from_pem_bundle(credential("ca.crt")?.as_bytes());
        let builder = Client::builder()
            .tls_certs_only(trusted.map_err(unreachable)?)
            .no_proxy()
            .timeout(TIMEOUT);
        Ok(Api {
            client: builder.build().map_err(unreachable)?,
            server,
            namespace: credential("namespace")?,
        })
    }

    fn url(&self, group: &str, resource: &[&str]) -> Url {
        let mut url = self.server.clone();
        if let Ok(mut path) = url.path_segments_mut() {
            path.pop_if_empty().extend(group.split('/'));
            path.extend(["namespaces", &self.namespace])
                .extend(resource);
        }
        url
    }

    async fn send<T: DeserializeOwned>(
        &self,
        method: Method,
        url: Url,
        body: Option<Value>,
    ) -> Result<T, Failure> {
        let what = format!("{method} {}", url.path());
        let content_type = match method {
            Method::PATCH => "application/merge-patch+json",
            _ => "application/json",
        };
        // The kubelet renews the token.
        let mut request = (self.client.request(method, url)).bearer_auth(credential("token")?);
        if let Some(body) = body {
            request = (request.header(CONTENT_TYPE, content_type)).body(body.to_string());
        }
        let response = request.send().await.map_err(unreachable)?;
        let status = response.status();
        let body = response.bytes().await.map_err(unreachable)?;
        if !status.is_success() {
            let error: Value = serde_json::from_slice(&body).unwrap_or_default();
            let message = error["message"].as_str().unwrap_or_default();
            return Err(Failure::failed(format!("{what}: {status}: {message}")));
        }
        serde_json::from_slice(&body)
            .map_err(|error| Failure::failed(format!("{what}: unexpected response: {error}")))
    }

    async fn change(&self, method: Method, resource: &[&str], body: Value) -> Result<(), Failure> {
        let url = self.url("api/v1", resource);
        (self.send::<IgnoredAny>(method, url, Some(body)).await).map(drop)
    }

    pub(super) async fn statefulset(&self, name: &str) -> Result<StatefulSet, Failure> {
        let url = self.url("apis/apps/v1", &["statefulsets", name]);
        self.send(Method::GET, url, None).await
    }

    pub(super) async fn pods(&self, selector: &str) -> Result<Vec<objects::Pod>, Failure> {
        let mut url = self.url("api/v1", &["pods"]);
        url.query_pairs_mut().append_pair("labelSelector", selector);
        Ok(self.send::<PodList>(Method::GET, url, None).await?.items)
    }

    /// Stops a pod if the disruption budget allows it. The API server checks and updates the budget
    /// atomically, so this cannot coincide with a drain.
    pub(super) async fn evict(&self, pod: &Pod) -> Result<(), Failure> {
        let eviction = json!({
            "apiVersion": "policy/v1",
            "kind": "Eviction",
            "metadata": {"name": pod.name},
            "deleteOptions": {"preconditions": {"uid": pod.uid}},
        });
        let resource = ["pods", &pod.name, "eviction"];
        self.change(Method::POST, &resource, eviction).await
    }

    /// Stops a pod, unless its state has changed since it was observed.
    pub(super) async fn delete(&self, pod: &Pod) -> Result<(), Failure> {
        let options = json!({"preconditions": {"uid": pod.uid, "resourceVersion": pod.version}});
        (self.change(Method::DELETE, &["pods", &pod.name], options)).await
    }

    pub(super) async fn set_exclusive(&self, pod: &Pod, is_exclusive: bool) -> Result<(), Failure> {
        let labels = json!({OWN_NODE_LABEL: is_exclusive.then_some("true")});
        let patch = json!({"metadata": {"uid": pod.uid, "labels": labels}});
        (self.change(Method::PATCH, &["pods", &pod.name], patch)).await
    }

    /// Makes the scheduler try `pod` again if `hosts` has changed. The scheduler of Kubernetes 1.30
    /// otherwise notices only after five minutes that another pod has lost its label.
    pub(super) async fn offer_nodes(&self, pod: &Pod, hosts: &[&Pod]) -> Result<(), Failure> {
        let uids = Vec::from_iter(hosts.iter().map(|host| host.uid.as_str()));
        let annotations = json!({MAY_JOIN_ANNOTATION: uids.join(",")});
        let patch = json!({"metadata": {"uid": pod.uid, "annotations": annotations}});
        (self.change(Method::PATCH, &["pods", &pod.name], patch)).await
    }

    pub(super) async fn config_map(&self, name: &str) -> Result<ConfigMap, Failure> {
        let url = self.url("api/v1", &["configmaps", name]);
        self.send(Method::GET, url, None).await
    }

    pub(super) async fn set_separate_nodes(&self, name: &str, count: usize) -> Result<(), Failure> {
        let annotations = json!({SEPARATE_NODES_ANNOTATION: count.to_string()});
        let patch = json!({"metadata": {"annotations": annotations}});
        (self.change(Method::PATCH, &["configmaps", name], patch)).await
    }
}
