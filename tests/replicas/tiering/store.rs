//! A simulated object store. Requests are slow and fail, writes that were reported as failed take
//! effect later, and listings omit objects.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Mutex, MutexGuard};
use std::task::Poll;

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{FutureExt, StreamExt, TryStreamExt};
use harness::rng::Rng;
use timberline_tier::{Error, Listed, Result, Store};

/// The damage that a store causes, in addition to failing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Harm {
    None,
    /// Downloads have flipped bits, and roots and pages are lost.
    Corrupts,
    /// Some segment objects disappear after their first read.
    Loses,
}

pub(super) struct State {
    rng: Rng,
    pub(super) harm: Harm,
    pub(super) objects: BTreeMap<String, Bytes>,
    /// Writes that timed out and may still take effect.
    late: Vec<(String, Bytes)>,
    /// Objects that disappear after their next read.
    doomed: Vec<String>,
    /// The chance of a request failing, in percent.
    failures: u64,
    /// The values from which `failures` is drawn.
    pub(super) failure_rates: &'static [u64],
    pub(super) is_calm: bool,
    pub(super) flipped: u64,
}

pub(super) struct FaultyStore(Mutex<State>);

fn failed() -> Error {
    Error::Unavailable("an injected failure".into())
}

impl State {
    fn chance(&mut self, percent: u64) -> bool {
        !self.is_calm && self.rng.chance(percent)
    }

    fn fails(&mut self) -> bool {
        self.chance(self.failures)
    }

    /// Lets time pass: outages begin and end, late writes arrive, and manifests are lost.
    pub(super) fn advance(&mut self) {
        if self.rng.below(200) == 0 || self.failures == 100 && self.rng.chance(1) {
            self.failures = self.rng.pick(self.failure_rates);
        }
        if self.rng.chance(2) {
            self.objects.extend(self.late.pop());
        }
        if self.harm == Harm::Corrupts && self.chance(1) {
            let names = self.objects.keys().filter(|name| !name.ends_with(".seg"));
            let names: Vec<_> = names.cloned().collect();
            if let Some(name) = names.get(self.rng.below(names.len() as u64) as usize) {
                self.objects.remove(name);
            }
        }
    }
}

impl FaultyStore {
    pub(super) fn new(seed: u64, harm: Harm) -> FaultyStore {
        FaultyStore(Mutex::new(State {
            rng: Rng::new(seed ^ 0x0B1EC7),
            harm,
            objects: BTreeMap::new(),
            late: Vec::new(),
            doomed: Vec::new(),
            failures: 2,
            failure_rates: &[0, 2, 2, 10, 30, 100],
            is_calm: false,
            flipped: 0,
        }))
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.0
            .lock()
            .expect("no thread panics while it holds the store")
    }

    /// Stays pending for some polls, and then may fail.
    async fn request(&self) -> Result<()> {
        let mut polls = {
            let mut state = self.state();
            if state.chance(1) {
                100
            } else {
                u64::from(state.chance(40))
            }
        };
        std::future::poll_fn(|context| match polls.checked_sub(1) {
            Some(left) => {
                polls = left;
                context.waker().wake_by_ref();
                Poll::Pending
            }
            None => Poll::Ready(()),
        })
        .await;
        if self.state().fails() {
            Err(failed())
        } else {
            Ok(())
        }
    }
}

#[async_trait]
impl Store for FaultyStore {
    async fn get(
        &self,
        name: &str,
        range: Option<Range<u64>>,
    ) -> Result<BoxStream<'static, Result<Bytes>>> {
        self.request().await?;
        let mut state = self.state();
        let object = state.objects.get(name).cloned();
        let object = object.ok_or_else(|| Error::BadObject(format!("{name} is missing").into()))?;
        if state.doomed.iter().any(|doomed| doomed == name) {
            state.objects.remove(name);
        }
        let range = range.map_or(0..object.len(), |range| {
            range.start as usize..range.end as usize
        });
        let mut bytes = object[range].to_vec();
        if state.harm == Harm::Corrupts && state.chance(2) {
            let at = state.rng.below(bytes.len() as u64) as usize;
            bytes[at] ^= 1;
            state.flipped += 1;
        }
        let second = bytes.split_off(state.rng.below(bytes.len() as u64) as usize);
        let second = if state.fails() {
            Err(failed())
        } else {
            Ok(second.into())
        };
        Ok(stream::iter([Ok(bytes.into()), second]).boxed())
    }

    async fn put(&self, name: &str, parts: BoxStream<'_, Result<Bytes>>) -> Result<()> {
        let parts: Vec<Bytes> = parts.try_collect().await?;
        let all_but_last = &parts[..parts.len() - 1];
        assert!(all_but_last.iter().all(|part| part.len() == parts[0].len()));
        self.request().await?;
        let (mut state, object) = (self.state(), Bytes::from(parts.concat()));
        if state.fails() {
            state.late.push((name.to_owned(), object));
            return Err(failed());
        }
        let replaced = state.objects.insert(name.to_owned(), object);
        assert!(replaced.is_none(), "{name} is written twice");
        if state.harm == Harm::Loses && name.ends_with(".seg") && state.chance(5) {
            state.doomed.push(name.to_owned());
        }
        if state.fails() { Err(failed()) } else { Ok(()) }
    }

    fn list(&self, directory: &str) -> BoxStream<'_, Result<Listed>> {
        let prefix = format!("{directory}/");
        let listing = async move {
            self.request().await?;
            let mut state = self.state();
            let objects = state
                .objects
                .iter()
                .filter(|(name, _)| name.starts_with(&prefix));
            let listed = |(name, object): (&String, &Bytes)| Listed {
                written_ms: 0,
                name: name.clone(),
                len: object.len() as u64,
            };
            let mut listing: Vec<_> = objects.map(listed).collect();
            if state.chance(10) {
                listing.retain(|_| !state.chance(20));
            }
            Ok::<_, Error>(stream::iter(listing).map(Ok))
        };
        listing.into_stream().try_flatten().boxed()
    }

    async fn directories(&self, _: &str) -> Result<Vec<String>> {
        unreachable!("only brokers list directories, and the simulator deletes no topics")
    }

    async fn delete(&self, names: Vec<String>) -> Result<()> {
        self.request().await?;
        for name in names {
            let mut state = self.state();
            state.objects.remove(&name);
            if state.chance(1) {
                return Err(failed());
            }
        }
        Ok(())
    }
}
