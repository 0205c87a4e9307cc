//! The faults. Each kind has its own schedule, so that they overlap.

use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use futures::future::join_all;
use rand::seq::IndexedRandom;
use timberline_runtime::RarePath;
use timberline_test_cluster::simulation::{CLIENTS, Condition, change, elapsed, next_step};
use timberline_test_cluster::{Cluster, Member};
use tokio::time::timeout;

use super::context::{Context, Feature, pause, pick, retry};
use super::full_disks::fill_disks;

/// The time at which the faults end.
const END: Duration = Duration::from_secs(20);

/// Pauses, but not beyond the end. Returns whether another fault may begin.
pub(super) async fn wait(ms: RangeInclusive<u64>) -> bool {
    let _ = timeout(END.saturating_sub(elapsed()), pause(ms)).await;
    elapsed() < END
}

/// Returns with every broker running on a healthy host.
pub(super) async fn run(context: &Context, cluster: &mut Cluster) {
    let hosts = Vec::from_iter(cluster.up().map(Member::host));
    // The guarantees hold while a majority of the clocks is right.
    let wrong_clock = [pick(&hosts)];
    // The guarantees hold while only one replica has lost data.
    let victim = context
        .has(Feature::LostDisk)
        .then(|| context.may_lose_power[0]);
    tokio::join!(
        join_all(cluster.members.values_mut().map(|member| {
            let loses_data = victim == Some(member.id);
            crash(context, member, loses_data)
        })),
        partition(context, &hosts),
        fill_disks(context),
        write_back(context),
        degrade(
            context,
            Feature::WrongClock,
            &wrong_clock,
            |condition, is_faulty| {
                condition.clock_offset_ms = i64::from(is_faulty)
                    * pick(&[-1, 1])
                    * pick(&[120_000, 3_600_000, 30 * 86_400_000]);
            }
        ),
        degrade(
            context,
            Feature::SlowDisks,
            &hosts,
            |condition, is_faulty| {
                condition.sync_delay_ms = u64::from(is_faulty) * pick(&[10, 100, 1000]);
            }
        ),
        degrade(
            context,
            Feature::FailingStore,
            &hosts,
            |condition, is_faulty| {
                condition.store_failure_percent = u32::from(is_faulty) * pick(&[0, 2, 10, 100]);
                condition.store_delay_ms = u64::from(is_faulty) * pick(&[0, 50, 3000]);
            }
        ),
        tokio::time::sleep(END.saturating_sub(elapsed())),
    );
    tracing::info!("the faults have ended");
    context.has_faults.set(false);
}

async fn degrade(
    context: &Context,
    fault: Feature,
    hosts: &[IpAddr],
    set: fn(&mut Condition, bool),
) {
    while context.has(fault) && wait(0..=4000).await {
        for host in hosts.sample(&mut rand::rng(), rand::random_range(1..=hosts.len())) {
            change(*host, |condition| set(condition, true));
            tracing::info!(%host, ?fault, "fault");
        }
        wait(500..=pick(&[4000, 30_000])).await;
        hosts
            .iter()
            .for_each(|host| change(*host, |condition| set(condition, false)));
        tracing::info!(?fault, "a fault ends");
    }
}

/// Replaces the disk of a stopped broker, or destroys the end of its logs.
fn lose_data(member: &mut Member) {
    let how = pick(&["lost disk", "truncated journal"]);
    tracing::info!(broker = member.id, how, "fault");
    if how == "lost disk" {
        RarePath::LostDisk.reach();
        return member.lose_disk();
    }
    let journal = member.config.storage.data_dir.join("journal");
    let len = rand::random_range(0..member.config.storage.journal_bytes.0 / 2);
    member.disk.truncate_outside(&journal, len).unwrap();
}

/// With `loses_data`, one of the crashes destroys data that was synced.
async fn crash(context: &Context, member: &mut Member, mut loses_data: bool) {
    let is_due = async || {
        tokio::select! {
            continues = wait(500..=16_000) => continues,
            () = context.outage.notified() => true,
        }
    };
    while (context.has(Feature::Crashes) || loses_data) && is_due().await {
        assert_eq!(member.broker().given_up(), None);
        let may_lose_power = context.may_lose_power.contains(&member.id);
        let worst = if may_lose_power { "power loss" } else { "kill" };
        let how = pick(&["stop", "kill", worst, worst]);
        tracing::info!(broker = member.id, how, "fault");
        if how == "stop" {
            member.stop().await;
        }
        member.crash(how == "power loss").await;
        if std::mem::take(&mut loses_data) {
            lose_data(member);
        }
        context
            .disks
            .borrow_mut()
            .insert(member.id, member.disk.clone());
        wait(0..=pick(&[100, 4000])).await;
        if rand::random_ratio(1, 4) {
            tokio::select! {
                _ = member.start() => {}
                () = pause(1..=100) => tracing::info!(how = "power loss during startup", "fault"),
            }
        }
        if !member.is_up() {
            retry("a broker starts", async || {
                // An interrupted or failed start must have ended.
                next_step().await;
                match how != "kill" && may_lose_power {
                    true => member.disk.power_loss(),
                    false => member.disk.kill(),
                }
                member
                    .start()
                    .await
                    .inspect_err(|error| assert!(context.has(Feature::FullDisks), "{error}"))
            })
            .await;
        }
    }
}

/// Writes dirty sectors as the kernel does, so that a power loss can leave a version that was never synced.
async fn write_back(context: &Context) {
    while context.has(Feature::Crashes) && wait(0..=500).await {
        for disk in context.disks.borrow().values() {
            disk.writeback(rand::random_range(0..32));
        }
    }
}

/// Cuts links. Their packets arrive when they are repaired, as TCP's retransmissions would.
async fn partition(context: &Context, hosts: &[IpAddr]) {
    while context.has(Feature::Partitions) && wait(0..=5000).await {
        let host = pick(hosts);
        let mut others = [hosts, &[CLIENTS]].concat();
        others.retain(|other| *other != host && rand::random_ratio(2, 3));
        tracing::info!(%host, unreachable = ?others, "fault");
        others.iter().for_each(|other| turmoil::hold(host, *other));
        wait(100..=6000).await;
        others
            .iter()
            .for_each(|other| turmoil::release(host, *other));
        tracing::info!("the network is repaired");
    }
}
