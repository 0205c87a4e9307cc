//! Identifies the page cache of a mounted file system, which a reboot or an unmount ends.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::fs::{AtFlags, CWD, StatxFlags, major, minor, statx};

/// `STATX_MNT_ID_UNIQUE`, from Linux 6.8. The older mount ID is reused.
const UNIQUE_MOUNT_ID: u32 = 0x4000;

/// See [`Disk::cache_id`](super::Disk::cache_id).
pub(super) fn of(path: &Path) -> Option<String> {
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    let instance = superblock(path).or_else(|| mount(path))?;
    (!boot.trim().is_empty()).then(|| format!("{} {instance}", boot.trim()))
}

/// These file systems have a directory in sysfs while they are mounted anywhere, and the kernel does not
/// reuse its inode number. Unlike a mount, it outlasts a container's restart.
fn superblock(path: &Path) -> Option<String> {
    let device = path.metadata().ok()?.dev();
    let link = format!("/sys/dev/block/{}:{}", major(device), minor(device));
    let target = std::fs::read_link(link).ok()?;
    let name = target.file_name()?;
    ["ext4", "xfs"].into_iter().find_map(|kind| {
        let directory = Path::new("/sys/fs").join(kind).join(name).metadata().ok()?;
        Some(format!("{kind} {}", directory.ino()))
    })
}

fn mount(path: &Path) -> Option<String> {
    let wanted = StatxFlags::from_bits_retain(UNIQUE_MOUNT_ID);
    let found = statx(CWD, path, AtFlags::empty(), wanted).ok()?;
    (found.stx_mask & UNIQUE_MOUNT_ID != 0).then(|| format!("mount {}", found.stx_mnt_id))
}
