//! Mounts a [`Disk`] through FUSE.
//!
//! While the power is off, calls block until the caller has been killed. The server therefore never sees a
//! power cut as an I/O error.

use std::ffi::{OsStr, OsString};
use std::io;
use std::path::Path;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::{Duration, SystemTime};

use fuser::{
    BackgroundSession, Config, Errno, FallocateFlags, FileAttr, FileHandle, FileType, Filesystem, FopenFlags,
    Generation, INodeNo, LockOwner, Mode, MountOption, OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyCreate,
    ReplyData, ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyOpen, ReplyStatfs, ReplyWrite, Request,
    SecurityContext, Session, SetAttr, WriteFlags,
};
use rand::rngs::StdRng;
use tokio::sync::watch;

use super::disk::{Disk, Kind};
use super::file::File;

/// How long the kernel may cache attributes. All changes go through this mount.
const TTL: Duration = Duration::from_secs(3600);
const PUNCH_HOLE: i32 = 3;
const KEEP_SIZE: i32 = 1;

/// A mounted disk. Dropping it unmounts it.
pub struct Mounted {
    shared: Arc<Shared>,
    session: Option<BackgroundSession>,
    at: std::path::PathBuf,
}

struct Shared {
    disk: Mutex<Disk>,
    /// Calls blocked by the power cut; `None` once they were released.
    waiting: Mutex<Option<Vec<Fail>>>,
    off: watch::Sender<bool>,
    slow: Mutex<Duration>,
    is_frozen: Mutex<bool>,
    thawed: Condvar,
}

type Fail = Box<dyn FnOnce() + Send>;

struct FuseDriver(Arc<Shared>);

impl Mounted {
    /// Mounts `disk` at `at`. Fails without permission to use FUSE.
    pub fn new(disk: Disk, at: &Path) -> io::Result<Self> {
        let shared = Arc::new(Shared {
            disk: Mutex::new(disk),
            waiting: Mutex::new(Some(Vec::new())),
            off: watch::Sender::new(false),
            slow: Mutex::default(),
            is_frozen: Mutex::default(),
            thawed: Condvar::new(),
        });
        let mut config = Config::default();
        config.mount_options = vec![MountOption::FSName("bbq-powerloss".to_owned())];
        let session = Session::new(FuseDriver(Arc::clone(&shared)), at, &config).map_err(|error| {
            io::Error::other(format!("cannot mount a FUSE file system: {error}; run as root with /dev/fuse"))
        })?;
        let session = session.spawn()?;
        Ok(Self { shared, session: Some(session), at: at.to_owned() })
    }

    pub fn disk(&self) -> MutexGuard<'_, Disk> {
        self.shared.disk.lock().unwrap()
    }

    /// Delays every sync by `by`.
    pub fn slow(&self, by: Duration) {
        *self.shared.slow.lock().unwrap() = by;
    }

    /// Makes every call hang until [`Self::thaw`], except for reads that the kernel has cached.
    pub fn freeze(&self) {
        *self.shared.is_frozen.lock().unwrap() = true;
    }

    pub fn thaw(&self) {
        *self.shared.is_frozen.lock().unwrap() = false;
        self.shared.thawed.notify_all();
    }

    /// Cuts the power.
    pub fn cut(&self) {
        self.disk().cut();
        self.shared.off.send_replace(true);
    }

    /// Waits for the power cut planned with [`Disk::cut_after`].
    pub async fn until_cut(&self) {
        self.shared.off.subscribe().wait_for(|off| *off).await.expect("the sender is alive");
    }

    /// Fails the blocked calls. Their process must have been killed first.
    pub fn release_blocked(&self) {
        self.thaw();
        let waiting = self.shared.waiting.lock().unwrap().take();
        waiting.into_iter().flatten().for_each(|fail| fail());
    }

    /// Cuts the power, unmounts, and returns what survived.
    pub fn after_power_cut(mut self, rng: &mut StdRng) -> Disk {
        self.cut();
        self.release_blocked();
        self.unmount();
        self.disk().after_power_cut(rng)
    }

    /// Unmounts and returns the disk, including unsynced data.
    pub fn unmounted(mut self) -> Disk {
        self.release_blocked();
        self.unmount();
        std::mem::take(&mut *self.disk())
    }

    fn unmount(&mut self) {
        let Some(session) = self.session.take() else { return };
        if session.umount_and_join().is_err() {
            // A failing test may leave a server that has not quite ended.
            _ = std::process::Command::new("umount").arg("-l").arg(&self.at).output();
        }
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        self.release_blocked();
        self.unmount();
    }
}

/// A FUSE reply that can report an error.
trait ErrorReply: Send + 'static {
    fn fail(self, error: Errno);
}

macro_rules! impl_error_reply {
    ($($reply:ty),*) => { $(impl ErrorReply for $reply {
        fn fail(self, error: Errno) {
            self.error(error);
        }
    })* };
}

impl_error_reply!(
    ReplyAttr,
    ReplyCreate,
    ReplyData,
    ReplyDirectory,
    ReplyEmpty,
    ReplyEntry,
    ReplyOpen,
    ReplyStatfs,
    ReplyWrite
);

impl Shared {
    /// Runs `work` and replies with its result. If the power is off, holds the reply back.
    fn with<R: ErrorReply, T>(
        &self,
        reply: R,
        work: impl FnOnce(&mut Disk) -> Result<T, Errno>,
        respond: impl FnOnce(R, T),
    ) {
        drop(self.thawed.wait_while(self.is_frozen.lock().unwrap(), |is_frozen| *is_frozen).unwrap());
        let mut disk = self.disk.lock().unwrap();
        let done = if disk.is_off() { Err(Errno::EIO) } else { work(&mut disk) };
        let off = disk.is_off();
        drop(disk);
        if off {
            self.off.send_replace(true);
            let mut waiting = self.waiting.lock().unwrap();
            match &mut *waiting {
                Some(waiting) => waiting.push(Box::new(move || reply.fail(Errno::EIO))),
                None => reply.fail(Errno::EIO),
            }
            return;
        }
        match done {
            Ok(done) => respond(reply, done),
            Err(error) => reply.fail(error),
        }
    }

    fn sync(self: &Arc<Self>, inode: u64, reply: ReplyEmpty) {
        let slow = *self.slow.lock().unwrap();
        if slow.is_zero() {
            let work = |disk: &mut Disk| disk.sync(inode).and_then(|until| disk.synced(inode, until));
            return self.with(reply, work, |reply, ()| reply.ok());
        }
        let shared = Arc::clone(self);
        self.with(
            reply,
            |disk| disk.sync(inode),
            move |reply, until| {
                std::thread::spawn(move || {
                    std::thread::sleep(slow);
                    shared.with(reply, |disk| disk.synced(inode, until), |reply, ()| reply.ok());
                });
            },
        );
    }
}

fn attributes(disk: &Disk, inode: u64) -> Result<FileAttr, Errno> {
    let node = disk.node(inode)?;
    let (kind, size) = match &node.kind {
        Kind::File(file) => (FileType::RegularFile, file.bytes().len()),
        Kind::Directory(_) => (FileType::Directory, 0),
    };
    let size = u64::try_from(size).map_err(|_| Errno::EFBIG)?;
    Ok(FileAttr {
        ino: INodeNo(inode),
        size,
        blocks: size.div_ceil(512),
        atime: SystemTime::UNIX_EPOCH,
        mtime: SystemTime::UNIX_EPOCH,
        ctime: SystemTime::UNIX_EPOCH,
        crtime: SystemTime::UNIX_EPOCH,
        kind,
        perm: node.mode,
        nlink: 1,
        uid: rustix::process::getuid().as_raw(),
        gid: rustix::process::getgid().as_raw(),
        rdev: 0,
        blksize: 4096,
        flags: 0,
    })
}

fn offset(at: u64) -> Result<usize, Errno> {
    usize::try_from(at).map_err(|_| Errno::EFBIG)
}

impl Filesystem for FuseDriver {
    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let work = |disk: &mut Disk| attributes(disk, disk.lookup(parent.0, name)?);
        self.0.with(reply, work, |reply, found| reply.entry(&TTL, &found, Generation(0)));
    }

    fn getattr(&self, _: &Request, inode: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        let work = |disk: &mut Disk| attributes(disk, inode.0);
        self.0.with(reply, work, |reply, found| reply.attr(&TTL, &found));
    }

    fn setattr(
        &self,
        _: &Request,
        inode: INodeNo,
        changes: SetAttr,
        _: Option<FileHandle>,
        _: bool,
        reply: ReplyAttr,
    ) {
        let work = |disk: &mut Disk| {
            if let Some(mode) = changes.mode {
                disk.chmod(inode.0, mode.bits())?;
            }
            if let Some(size) = changes.size {
                disk.resize(inode.0, offset(size)?)?;
            }
            attributes(disk, inode.0)
        };
        self.0.with(reply, work, |reply, found| reply.attr(&TTL, &found));
    }

    fn mkdir(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let work = |disk: &mut Disk| {
            let kind = Kind::Directory(super::disk::Directory::default());
            let inode = disk.add(parent.0, name, (mode & !umask).bits(), kind)?;
            attributes(disk, inode)
        };
        self.0.with(reply, work, |reply, found| reply.entry(&TTL, &found, Generation(0)));
    }

    fn create(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        _: OpenFlags,
        _: bool,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let work = |disk: &mut Disk| {
            let kind = Kind::File(File::default());
            let inode = disk.add(parent.0, name, (mode & !umask).bits(), kind)?;
            attributes(disk, inode)
        };
        self.0.with(reply, work, |reply, found| {
            reply.created(&TTL, &found, Generation(0), FileHandle(0), FopenFlags::FOPEN_KEEP_CACHE);
        });
    }

    fn unlink(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.0.with(reply, |disk| disk.remove(parent.0, name), |reply, ()| reply.ok());
    }

    fn rmdir(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.0.with(reply, |disk| disk.remove(parent.0, name), |reply, ()| reply.ok());
    }

    fn rename(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        new_parent: INodeNo,
        new_name: &OsStr,
        flags: RenameFlags,
        _: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let work = |disk: &mut Disk| {
            if !flags.is_empty() {
                return Err(Errno::EINVAL);
            }
            if parent == new_parent {
                disk.rename(parent.0, name, new_name)
            } else {
                disk.move_between((parent.0, name), (new_parent.0, new_name))
            }
        };
        self.0.with(reply, work, |reply, ()| reply.ok());
    }

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        let opened = |reply: ReplyOpen, ()| reply.opened(FileHandle(0), FopenFlags::FOPEN_KEEP_CACHE);
        self.0.with(reply, |_| Ok(()), opened);
    }

    fn read(
        &self,
        _: &Request,
        inode: INodeNo,
        _: FileHandle,
        at: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let work = |disk: &mut Disk| {
            let bytes = disk.file(inode.0)?.bytes();
            let from = offset(at)?.min(bytes.len());
            let until = bytes.len().min(from.saturating_add(offset(size.into())?));
            Ok(bytes[from..until].to_vec())
        };
        self.0.with(reply, work, |reply, bytes| reply.data(&bytes));
    }

    fn write(
        &self,
        _: &Request,
        inode: INodeNo,
        _: FileHandle,
        at: u64,
        bytes: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let work = |disk: &mut Disk| disk.write(inode.0, offset(at)?, bytes);
        let length = u32::try_from(bytes.len()).expect("FUSE writes are small");
        self.0.with(reply, work, |reply, ()| reply.written(length));
    }

    fn flush(&self, _: &Request, _: INodeNo, _: FileHandle, _: LockOwner, reply: ReplyEmpty) {
        // Reply even while the power is off, because a killed process must be able to close its files.
        reply.ok();
    }

    fn fsync(&self, _: &Request, inode: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        self.0.sync(inode.0, reply);
    }

    fn fsyncdir(&self, _: &Request, inode: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        self.0.sync(inode.0, reply);
    }

    /// Offsets are inode numbers. Positions would skip entries when the reader deletes the earlier ones.
    fn readdir(&self, _: &Request, inode: INodeNo, _: FileHandle, from: u64, reply: ReplyDirectory) {
        let work = |disk: &mut Disk| {
            let names = disk.directory(inode.0)?.visible.iter().filter(|(_, node)| **node > from);
            let found = |(name, node): (&OsString, &u64)| Ok((name.clone(), attributes(disk, *node)?));
            names.map(found).collect::<Result<Vec<_>, Errno>>()
        };
        self.0.with(reply, work, |mut reply, mut found| {
            found.sort_by_key(|(_, attributes)| attributes.ino.0);
            for (name, attributes) in found {
                if reply.add(attributes.ino, attributes.ino.0, attributes.kind, name) {
                    break;
                }
            }
            reply.ok();
        });
    }

    fn statfs(&self, _: &Request, _: INodeNo, reply: ReplyStatfs) {
        let respond = |reply: ReplyStatfs, free_blocks| {
            reply.statfs(1 << 20, free_blocks, free_blocks, 1 << 20, 1 << 19, 4096, 255, 4096);
        };
        self.0.with(reply, |disk| Ok(if disk.is_nearly_full { 200 } else { 1 << 19 }), respond);
    }

    fn fallocate(
        &self,
        _: &Request,
        inode: INodeNo,
        _: FileHandle,
        at: u64,
        length: u64,
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        let work = |disk: &mut Disk| {
            let size = disk.file(inode.0)?.bytes().len();
            let from = offset(at)?;
            let until = offset(at.saturating_add(length))?;
            match mode.bits() {
                0 if until > size => disk.resize(inode.0, until),
                0 | KEEP_SIZE => Ok(()),
                PUNCH_HOLE if from < size => {
                    let zeros = vec![0; until.min(size) - from];
                    disk.write(inode.0, from, &zeros)
                }
                PUNCH_HOLE => Ok(()),
                _ => Err(Errno::EOPNOTSUPP),
            }
        };
        self.0.with(reply, work, |reply, ()| reply.ok());
    }
}
