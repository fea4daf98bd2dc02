//! A loop-mounted ext4 image for one member, which can lose power. Needs root.

use std::env;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::Result;

/// The image is sparse.
const IMAGE_BYTES: u64 = 1 << 30;

/// Set in the process that [`enter_mount_namespace`] starts.
const IN_NAMESPACE: &str = "QUORATE_FAULTS_IN_NAMESPACE";

/// Issues `EXT4_IOC_SHUTDOWN` with `EXT4_GOING_FLAGS_NOLOGFLUSH`, after which neither data nor the
/// journal reaches the device. In Rust, the ioctl would need unsafe code.
const SHUTDOWN: &str = "import fcntl, os, struct, sys
fcntl.ioctl(os.open(sys.argv[1], os.O_RDONLY), 0x8004587D, struct.pack('I', 2))";

pub(crate) struct Disk {
    image: PathBuf,
    mount_point: PathBuf,
}

/// Restarts this program in its own mount namespace, unless it already has one. Its mounts then
/// disappear however it exits, and no other process can keep them busy.
pub(crate) fn enter_mount_namespace() -> Result<()> {
    if env::var_os(IN_NAMESPACE).is_some() {
        return Ok(());
    }
    run(Command::new("unshare").args(["--mount", "true"]))?;
    let mut restart = Command::new("unshare");
    restart.arg("--mount").arg(env::current_exe()?);
    restart.args(env::args_os().skip(1)).env(IN_NAMESPACE, "1");
    Err(restart.exec().into())
}

impl Disk {
    pub(crate) fn create(mount_point: PathBuf) -> Result<Self> {
        let image = mount_point.with_extension("ext4");
        File::create_new(&image)?.set_len(IMAGE_BYTES)?;
        let lazily = "-Enodiscard,lazy_itable_init=1,lazy_journal_init=1";
        run(Command::new("mkfs.ext4").args(["-q", lazily]).arg(&image))?;
        fs::create_dir(&mount_point)?;
        let disk = Self { image, mount_point };
        disk.mount()?;
        Ok(disk)
    }

    /// Checks that disks in `directory` work, and that they lose unsynced data with the power.
    pub(crate) fn probe(directory: &Path) -> Result<()> {
        let disk = Self::create(directory.join("probe"))?;
        let file = disk.mount_point.join("unsynced");
        fs::write(&file, "data")?;
        disk.cut_power()?;
        disk.restore_power()?;
        let has_survived = fs::read(file).is_ok_and(|data| data == b"data");
        disk.remove()?;
        if has_survived {
            return Err("unsynced data survives the shutdown of a file system".into());
        }
        Ok(())
    }

    /// Writes everything back, as the kernel does by itself within half a minute.
    pub(crate) fn flush(&self) -> Result<()> {
        run(Command::new("sync").arg("-f").arg(&self.mount_point))
    }

    /// Discards everything that has not reached the device.
    pub(crate) fn cut_power(&self) -> Result<()> {
        // On a plain directory, the ioctl would shut down the host's file system.
        if fs::metadata(&self.mount_point)?.dev() == fs::metadata(&self.image)?.dev() {
            return Err(format!("{} is not mounted", self.image.display()).into());
        }
        let mut python = Command::new("python3");
        run(python.args(["-Sc", SHUTDOWN]).arg(&self.mount_point))
    }

    /// Mounts the image again, which replays its journal. No process may be using it.
    pub(crate) fn restore_power(&self) -> Result<()> {
        self.unmount()?;
        self.mount()
    }

    pub(crate) fn remove(self) -> Result<()> {
        self.unmount()?;
        fs::remove_dir(self.mount_point)?;
        Ok(fs::remove_file(self.image)?)
    }

    fn mount(&self) -> Result<()> {
        let mut mount = Command::new("mount");
        mount.args(["-t", "ext4", "-o", "loop,noinit_itable"]);
        run(mount.arg(&self.image).arg(&self.mount_point))
    }

    pub(crate) fn unmount(&self) -> Result<()> {
        run(Command::new("umount").arg(&self.mount_point))
    }
}

/// Builds a library for `LD_PRELOAD` that makes `fdatasync` succeed without doing anything.
pub(crate) fn build_sync_skipper(directory: &Path) -> Result<PathBuf> {
    let source = directory.join("skip-sync.c");
    let library = source.with_extension("so");
    fs::write(&source, "int fdatasync(int file) { return 0; }\n")?;
    let mut cc = Command::new("cc");
    run(cc
        .args(["-shared", "-fPIC", "-o"])
        .arg(&library)
        .arg(source))?;
    Ok(library)
}

fn run(command: &mut Command) -> Result<()> {
    let program = command.get_program().display().to_string();
    let output = command.output();
    let output = output.map_err(|error| format!("cannot run {program}: {error}"))?;
    if output.status.success() {
        return Ok(());
    }
    let reason = String::from_utf8_lossy(&output.stderr);
    Err(format!("{program} failed: {}", reason.trim()).into())
}
