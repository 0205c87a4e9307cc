//! `timberline rollout`: the Helm chart's rollout controller (ADR 0078).
//!
//! `api` calls Kubernetes, `objects` reads its responses, and `plan` decides without I/O.
//!
//! **Invariant.** All state is in Kubernetes, so the controller can be stopped at any time. While it is not
//! running, no pod is replaced.

mod api;
mod objects;
mod plan;

use std::collections::HashMap;
use std::io::{self, Write};
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};

use self::api::Api;
use self::plan::{Brokers, Pod, Step};
use crate::failure::Failure;
use crate::operation::WaitArgs;
use crate::output::print_text;
use crate::signals::Signals;
use crate::values::{show_time, unix_ms};

const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Replace the brokers' pods in Kubernetes, one at a time. The Helm chart runs this command in a
/// pod of its own.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  kubectl -n logs logs deployment/log-timberline-rollout
  kubectl -n logs exec deployment/log-timberline-rollout -- /timberline rollout status --wait")]
pub(crate) struct RolloutArgs {
    /// What to do.
    #[arg(value_enum)]
    action: Action,

    /// The brokers' StatefulSet, in the namespace of this pod.
    #[arg(long, env = "ROLLOUT_STATEFULSET", value_name = "NAME")]
    statefulset: String,

    /// Wait until the StatefulSet's annotation timberline/checksum has this value.
    #[arg(long, env = "ROLLOUT_CHECKSUM", value_name = "TEXT")]
    checksum: Option<String>,

    #[command(flatten)]
    waiting: WaitArgs,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Action {
    /// Replace outdated pods and keep brokers on separate nodes, until interrupted.
    Run,
    /// Exit with 0 if all pods are up to date and ready, and with 3 if they are not.
    Status,
}

pub(crate) async fn run(args: RolloutArgs) -> Result<(), Failure> {
    let mut controller = Controller {
        api: Api::in_cluster()?,
        args,
        observed: HashMap::new(),
    };
    if let Action::Status = controller.args.action {
        return controller.status().await;
    }
    let mut signals = Signals::listen()?;
    let reconciling = async {
        let mut logged = String::new();
        loop {
            let outcome = controller.reconcile().await;
            let line = outcome.unwrap_or_else(|failure| failure.cause().to_owned());
            if line != logged {
                log(&line);
                logged = line;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        _ = signals.next() => Ok(()),
        never = reconciling => never,
    }
}

fn log(line: &str) {
    let now = show_time(unix_ms(std::time::SystemTime::now()));
    let _ = writeln!(io::stderr(), "{now} {line}");
}

struct Controller {
    api: Api,
    args: RolloutArgs,
    /// When each pod's current readiness was first observed. The timestamps in Kubernetes come from
    /// other hosts' clocks.
    observed: HashMap<String, Instant>,
}

impl Controller {
    async fn observe(&mut self) -> Result<Brokers, Failure> {
        let name = &self.args.statefulset;
        let set = self.api.statefulset(name).await?;
        if !set.is_applied(self.args.checksum.as_deref()) {
            let reason = format!("waiting until Kubernetes has applied the StatefulSet {name}");
            return Err(Failure::unhealthy(reason));
        }
        let pods = self.api.pods(&set.selector()).await?;
        let before = std::mem::take(&mut self.observed);
        Ok(set.brokers(&pods, |readiness| {
            let since = before.get(&readiness).copied().unwrap_or_else(Instant::now);
            self.observed.insert(readiness, since);
            since.elapsed()
        }))
    }

    /// Reads the pods themselves. The readiness of the controller's pod follows them some seconds later.
    async fn status(&mut self) -> Result<(), Failure> {
        let mut wait = self.args.waiting.begin();
        loop {
            let pending = match self.observe().await {
                Ok(brokers) if brokers.is_complete() => {
                    return print_text(&format!("{}\n", brokers.summary()));
                }
                Ok(brokers) => Failure::unhealthy(brokers.summary()),
                Err(failure) => failure,
            };
            let Some(wait) = &mut wait else {
                return Err(pending);
            };
            let paused = wait.pause(pending.cause().to_owned()).await;
            paused
                .map_err(|timeout| timeout.next("Check that pod with `kubectl describe pod`."))?;
        }
    }

    /// Keeps the brokers on separate nodes, if there have ever been enough.
    async fn separate(&self, brokers: &Brokers) -> Result<(), Failure> {
        let (name, count) = (
            format!("{}-rollout", self.args.statefulset),
            brokers.pods.len(),
        );
        let has_enough_nodes = self.api.config_map(&name).await?.separate_nodes() >= count;
        if !has_enough_nodes && brokers.are_apart() {
            self.api.set_separate_nodes(&name, count).await?;
            log("each broker has a node of its own, and will wait for one from now on");
        }
        for pod in brokers.exclusivity_changes(has_enough_nodes) {
            self.api.set_exclusive(pod, !pod.is_exclusive).await?;
            if pod.is_exclusive {
                log(&format!(
                    "a pod cannot be scheduled, so {} may share its node",
                    pod.name
                ));
            }
        }
        let hosts = brokers.sharing_pods();
        if !hosts.is_empty() {
            for pod in brokers.unschedulable_pods() {
                self.api.offer_nodes(pod, &hosts).await?;
            }
        }
        Ok(())
    }

    /// Takes the next step, if there is one, and describes the state.
    async fn reconcile(&mut self) -> Result<String, Failure> {
        let brokers = self.observe().await?;
        self.separate(&brokers).await?;
        let replacing = |pod: &Pod| format!("replacing the outdated pod {}", pod.name);
        Ok(match brokers.next_step() {
            None => brokers.summary(),
            Some(Step::Evict(pod)) => self.api.evict(pod).await.map(|()| replacing(pod))?,
            Some(Step::Delete(pod)) => self.api.delete(pod).await.map(|()| replacing(pod))?,
        })
    }
}
