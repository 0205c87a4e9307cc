//! The fault disk's directory tree, with separate cached and durable states.
//!
//! Unsynced entries survive a power loss independently. As in journaling file systems, a rename is
//! atomic until one of its directories is synced.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::path::{Component, Path, PathBuf};

use super::content::{Content, SyncId};
use super::rng::Rng;

/// Number of an inode.
pub(super) type Ino = u64;
/// The root directory, which always exists.
pub(super) const ROOT: Ino = 0;
/// The number of pending renames that stay atomic. Older ones lose atomicity, which only makes the
/// model stricter.
const MAX_PENDING_RENAMES: usize = 4096;

/// Identifies a directory entry by its directory's inode and its name.
type Key = (Ino, String);

/// Entries of a directory.
#[derive(Clone, Debug, Default)]
pub(super) struct Directory {
    /// The entries visible to the process.
    pub(super) cache: BTreeMap<String, Ino>,
    /// The entries that are durable on the device.
    dev: BTreeMap<String, Ino>,
    /// The entries at the start of each running sync, unless a later one has already ended.
    syncs: BTreeMap<SyncId, BTreeMap<String, Ino>>,
}

/// A rename that is not durable yet.
#[derive(Clone, Debug)]
struct Rename {
    from: Key,
    to: Key,
    /// The first sync that started after it.
    next_sync: SyncId,
}

/// A file or a directory.
#[derive(Clone, Debug)]
pub(super) enum Node {
    File(Box<Content>),
    Dir(Directory),
}

/// All inodes and the state of their names.
#[derive(Clone, Debug)]
pub(super) struct Tree {
    nodes: BTreeMap<Ino, Node>,
    /// Open handles and maps per inode.
    handles: BTreeMap<Ino, u64>,
    /// Inodes with no name visible to the process. Except during a power loss, only these can be
    /// freed.
    unnamed: BTreeSet<Ino>,
    renames: Vec<Rename>,
    next_sync: SyncId,
    next: Ino,
}

impl Tree {
    pub(super) fn new() -> Self {
        Self {
            nodes: BTreeMap::from([(ROOT, Node::Dir(Directory::default()))]),
            handles: BTreeMap::new(),
            unnamed: BTreeSet::new(),
            renames: Vec::new(),
            next_sync: 0,
            next: ROOT + 1,
        }
    }

    /// The inode at `path` as the process sees it.
    pub(super) fn find(&self, path: &Path) -> io::Result<Ino> {
        let mut at = ROOT;
        for name in names(path)? {
            at = *self.dir(at)?.cache.get(&name).ok_or(ErrorKind::NotFound)?;
        }
        Ok(at)
    }

    /// The file at `path`, if its name and those of its directories are durable.
    pub(super) fn durable_file(&self, path: &Path) -> Option<&Content> {
        let mut at = ROOT;
        for name in names(path).ok()? {
            at = *self.dir(at).ok()?.dev.get(&name)?;
        }
        self.file(at).ok()
    }

    /// The directory that holds, or would hold, the entry at `path`, and its name there.
    pub(super) fn parent(&self, path: &Path) -> io::Result<Key> {
        let mut names = names(path)?;
        let name = names.pop().ok_or(ErrorKind::InvalidInput)?;
        let parent = self.find(&names.iter().collect::<PathBuf>())?;
        self.dir(parent)?;
        Ok((parent, name))
    }

    pub(super) fn node(&self, ino: Ino) -> io::Result<&Node> {
        self.nodes
            .get(&ino)
            .ok_or_else(|| ErrorKind::NotFound.into())
    }

    pub(super) fn dir(&self, ino: Ino) -> io::Result<&Directory> {
        match self.node(ino)? {
            Node::Dir(dir) => Ok(dir),
            Node::File(_) => Err(ErrorKind::NotADirectory.into()),
        }
    }

    fn dir_mut(&mut self, ino: Ino) -> io::Result<&mut Directory> {
        match self.nodes.get_mut(&ino) {
            Some(Node::Dir(dir)) => Ok(dir),
            Some(Node::File(_)) => Err(ErrorKind::NotADirectory.into()),
            None => Err(ErrorKind::NotFound.into()),
        }
    }

    pub(super) fn file(&self, ino: Ino) -> io::Result<&Content> {
        match self.node(ino)? {
            Node::File(file) => Ok(file),
            Node::Dir(_) => Err(ErrorKind::IsADirectory.into()),
        }
    }

    pub(super) fn file_mut(&mut self, ino: Ino) -> io::Result<&mut Content> {
        match self.nodes.get_mut(&ino) {
            Some(Node::File(file)) => Ok(file),
            Some(Node::Dir(_)) => Err(ErrorKind::IsADirectory.into()),
            None => Err(ErrorKind::NotFound.into()),
        }
    }

    /// Iterates over all files in inode order, including deleted files that are still on the
    /// device.
    pub(super) fn files_mut(&mut self) -> impl Iterator<Item = &mut Content> {
        self.nodes.values_mut().filter_map(|node| match node {
            Node::File(file) => Some(&mut **file),
            Node::Dir(_) => None,
        })
    }

    /// The number of sectors used by files that have a name or an open handle.
    pub(super) fn used_sectors(&self) -> u64 {
        let is_used = |ino| !self.unnamed.contains(ino) || self.handles.contains_key(ino);
        self.nodes
            .iter()
            .map(|(ino, node)| match node {
                Node::File(file) if is_used(ino) => file.allocated.total(),
                _ => 0,
            })
            .sum()
    }

    /// Files with their paths as the process sees them, sorted by path.
    pub(super) fn paths(&self) -> Vec<(PathBuf, Ino)> {
        let mut found = Vec::new();
        let mut open = vec![(PathBuf::from("/"), ROOT)];
        while let Some((path, ino)) = open.pop() {
            match self.nodes.get(&ino) {
                Some(Node::Dir(dir)) => {
                    open.extend(dir.cache.iter().map(|(name, &ino)| (path.join(name), ino)));
                }
                Some(Node::File(_)) => found.push((path, ino)),
                None => {}
            }
        }
        found.sort();
        found
    }

    /// Creates an entry with a new inode.
    pub(super) fn create(&mut self, key: Key, node: Node) -> io::Result<Ino> {
        let ino = self.next;
        self.dir_mut(key.0)?.cache.insert(key.1, ino);
        self.nodes.insert(ino, node);
        self.next += 1;
        Ok(ino)
    }

    /// Removes an entry; the inode stays while a handle or the device refers to it.
    pub(super) fn remove(&mut self, key: &Key) -> io::Result<()> {
        let removed = self.dir_mut(key.0)?.cache.remove(&key.1);
        self.on_unlink(removed.ok_or(ErrorKind::NotFound)?);
        Ok(())
    }

    /// Moves an entry, replacing any existing target.
    pub(super) fn rename(&mut self, from: Key, to: Key) -> io::Result<()> {
        if from == to {
            return Ok(());
        }
        self.dir(to.0)?;
        let source = &mut self.dir_mut(from.0)?.cache;
        let ino = source.remove(&from.1).ok_or(ErrorKind::NotFound)?;
        if let Some(replaced) = self.dir_mut(to.0)?.cache.insert(to.1.clone(), ino) {
            self.on_unlink(replaced);
        }
        if self.renames.len() == MAX_PENDING_RENAMES {
            self.renames.remove(0);
        }
        let next_sync = self.next_sync;
        self.renames.push(Rename {
            from,
            to,
            next_sync,
        });
        Ok(())
    }

    /// Notes what a sync of a file or a directory must make durable.
    pub(super) fn begin_sync(&mut self, ino: Ino) -> io::Result<SyncId> {
        let id = self.next_sync;
        self.next_sync += 1;
        match self.nodes.get_mut(&ino).ok_or(ErrorKind::NotFound)? {
            Node::File(file) => file.begin_sync(id),
            Node::Dir(dir) => drop(dir.syncs.insert(id, dir.cache.clone())),
        }
        Ok(id)
    }

    /// Forgets a sync, whether or not it has completed.
    pub(super) fn end_sync(&mut self, ino: Ino, id: SyncId) {
        match self.nodes.get_mut(&ino) {
            Some(Node::File(file)) => file.abandon_sync(id),
            Some(Node::Dir(dir)) => drop(dir.syncs.remove(&id)),
            None => {}
        }
    }

    /// Makes a directory's entries durable as they were at the start of the sync.
    pub(super) fn sync_dir(&mut self, ino: Ino, id: SyncId) -> io::Result<()> {
        let dir = self.dir_mut(ino)?;
        if let Some(entries) = dir.syncs.remove(&id) {
            dir.dev = entries;
            dir.syncs = dir.syncs.split_off(&id);
        }
        self.renames
            .retain(|rename| rename.next_sync > id || rename.from.0 != ino && rename.to.0 != ino);
        if !self.unnamed.is_empty() {
            self.collect();
        }
        Ok(())
    }

    /// Makes an entry durable as it is now, as if another process had changed and synced it.
    pub(super) fn sync_entry(&mut self, key: &Key) -> io::Result<()> {
        self.dir_mut(key.0)?.persist(&key.1);
        self.collect();
        Ok(())
    }

    /// Simulates a directory sync interrupted by a crash. A random subset of entries becomes
    /// durable, and the others stay pending.
    pub(super) fn sync_dir_partly(&mut self, ino: Ino, rng: &mut Rng) {
        for group in self.pending_groups() {
            if group.iter().any(|key| key.0 == ino) && rng.chance(5) {
                self.persist_all(&group);
            }
        }
    }

    /// Simulates a power loss: each unsynced entry is either kept or reverted, and the cache is
    /// discarded. Returns the number of reverted entries.
    pub(super) fn power_loss(&mut self, rng: &mut Rng) -> u64 {
        let mut lost = 0;
        let mut biases: BTreeMap<Ino, u64> = BTreeMap::new();
        for group in self.pending_groups() {
            let bias = *biases
                .entry(group.first().map_or(ROOT, |key| key.0))
                .or_insert_with(|| [0, 5, 10][rng.below(3) as usize]);
            if rng.chance(bias) {
                self.persist_all(&group);
            } else {
                lost += group.len() as u64;
            }
        }
        self.lose_unsynced_entries();
        lost
    }

    /// Reverts every directory to its durable entries.
    pub(super) fn lose_unsynced_entries(&mut self) {
        for node in self.nodes.values_mut() {
            if let Node::Dir(dir) = node {
                dir.cache = dir.dev.clone();
            }
        }
        self.renames.clear();
        self.unnamed.clear();
        self.close_all();
    }

    /// Registers a new handle or map of the inode.
    pub(super) fn opened(&mut self, ino: Ino) {
        *self.handles.entry(ino).or_insert(0) += 1;
    }

    /// Records that a handle or map of the inode was dropped.
    pub(super) fn closed(&mut self, ino: Ino) {
        if let Some(count) = self.handles.get_mut(&ino) {
            *count -= 1;
            if *count == 0 {
                self.handles.remove(&ino);
                if self.unnamed.contains(&ino) {
                    self.collect();
                }
            }
        }
    }

    /// Closes all handles and abandons all syncs when the process dies.
    pub(super) fn close_all(&mut self) {
        for node in self.nodes.values_mut() {
            match node {
                Node::File(file) => file.abandon_syncs(),
                Node::Dir(dir) => dir.syncs.clear(),
            }
        }
        self.handles.clear();
        self.collect();
    }

    /// Hashes all state that affects later behaviour, except handles.
    pub(super) fn hash(&self, feed: &mut impl FnMut(&[u8])) {
        for (ino, node) in &self.nodes {
            feed(&ino.to_le_bytes());
            match node {
                Node::File(file) => file.hash(feed),
                Node::Dir(dir) => {
                    for names in [&dir.cache, &dir.dev] {
                        feed(&(names.len() as u64).to_le_bytes());
                        for (name, ino) in names {
                            feed(name.as_bytes());
                            feed(&ino.to_le_bytes());
                        }
                    }
                }
            }
        }
    }

    /// The inode may still have another link, because a power loss can preserve both ends of a
    /// rename.
    fn on_unlink(&mut self, ino: Ino) {
        let links_to_inode = |node: &Node| match node {
            Node::Dir(dir) => dir.cache.values().any(|named| *named == ino),
            Node::File(_) => false,
        };
        if !self.nodes.values().any(links_to_inode) {
            self.unnamed.insert(ino);
        }
    }

    /// Entries that differ between cache and device, in key order. Entries linked by a rename form
    /// one group.
    fn pending_groups(&self) -> Vec<Vec<Key>> {
        let mut groups: Vec<Vec<Key>> = Vec::new();
        let mut group_of: BTreeMap<Key, usize> = BTreeMap::new();
        for (&ino, node) in &self.nodes {
            let Node::Dir(dir) = node else { continue };
            for name in dir.pending() {
                group_of.insert((ino, name.clone()), groups.len());
                groups.push(vec![(ino, name)]);
            }
        }
        for Rename { from, to, .. } in &self.renames {
            let (Some(&a), Some(&b)) = (group_of.get(from), group_of.get(to)) else {
                continue;
            };
            if a != b {
                let moved = std::mem::take(&mut groups[b]);
                for key in &moved {
                    group_of.insert(key.clone(), a);
                }
                groups[a].extend(moved);
            }
        }
        groups.retain(|group| !group.is_empty());
        groups
    }

    fn persist_all(&mut self, group: &[Key]) {
        for (ino, name) in group {
            if let Some(Node::Dir(dir)) = self.nodes.get_mut(ino) {
                dir.persist(name);
            }
        }
    }

    /// Frees unreferenced inodes, including those referenced only by a freed directory.
    fn collect(&mut self) {
        let mut live: BTreeSet<Ino> = self.handles.keys().copied().collect();
        let mut open: Vec<Ino> = live.iter().copied().chain([ROOT]).collect();
        live.insert(ROOT);
        while let Some(ino) = open.pop() {
            if let Some(Node::Dir(dir)) = self.nodes.get(&ino) {
                let versions = [&dir.cache, &dir.dev].into_iter().chain(dir.syncs.values());
                for &inner in versions.flat_map(BTreeMap::values) {
                    if live.insert(inner) {
                        open.push(inner);
                    }
                }
            }
        }
        self.nodes.retain(|ino, _| live.contains(ino));
        self.unnamed.retain(|ino| live.contains(ino));
    }
}

impl Directory {
    /// The names whose cached entry differs from the durable entry.
    fn pending(&self) -> BTreeSet<String> {
        self.cache
            .keys()
            .chain(self.dev.keys())
            .filter(|name| self.cache.get(*name) != self.dev.get(*name))
            .cloned()
            .collect()
    }

    /// Makes one entry durable.
    fn persist(&mut self, name: &str) {
        // A running sync must not bring back the older entry.
        for entries in self.syncs.values_mut().chain([&mut self.dev]) {
            match self.cache.get(name) {
                Some(&ino) => entries.insert(name.to_owned(), ino),
                None => entries.remove(name),
            };
        }
    }
}

/// Splits a path into its components. Relative paths are resolved from the root.
fn names(path: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for component in path.components() {
        match component {
            Component::RootDir | Component::CurDir => {}
            Component::Normal(name) => {
                let name = name.to_str().ok_or(ErrorKind::InvalidInput)?;
                names.push(name.to_owned());
            }
            Component::ParentDir | Component::Prefix(_) => {
                return Err(ErrorKind::InvalidInput.into());
            }
        }
    }
    Ok(names)
}
