"""Makes a running broker's segments unreadable."""

import ctypes
import fcntl
import glob
import os
import struct

BLOCK = 4096
FS_IOC_FIEMAP, PIDFD_OPEN, PROCESS_MADVISE, MADV_PAGEOUT = 0xC020660B, 434, 440, 21


def segments(directory):
    return sorted(glob.glob(f"{directory}/data/logs/*/*.seg"))


def evict(pid, directory):
    """Drops the segments from the page cache, as memory pressure would."""
    os.sync()
    # A Python that was built for older kernels lacks os.pidfd_open.
    process = ctypes.CDLL(None).syscall(PIDFD_OPEN, pid, 0)
    assert process >= 0, f"cannot open the process {pid}"
    with open(f"/proc/{pid}/maps") as maps:
        for line in [line for line in maps if line.rstrip().endswith(".seg")]:
            start, end = (int(address, 16) for address in line.split()[0].split("-"))
            ctypes.CDLL(None).syscall(PROCESS_MADVISE, process, (ctypes.c_size_t * 2)(start, end - start), 1, MADV_PAGEOUT, 0)
    os.close(process)
    for path in segments(directory):
        try:
            with open(path, "rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        except FileNotFoundError:
            continue


def used_block(path, rng):
    """Returns the position on the device of a random block with records, if the file has one."""
    try:
        with open(path, "rb") as file:
            end = file.read().rfind(b"REC:")
            if end < 0:
                return None
            start = rng.randrange(end) // BLOCK * BLOCK
            request = bytearray(struct.pack("QQIIII", start, BLOCK, 1, 0, 1, 0) + bytes(56))
            fcntl.ioctl(file, FS_IOC_FIEMAP, request)
    except FileNotFoundError:
        return None
    logical, physical = struct.unpack_from("QQ", request, 32)
    return physical + start - logical if physical else None
