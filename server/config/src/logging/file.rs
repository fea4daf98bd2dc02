//! A file of `--log-outputs`, with rotation under etcd's file names.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::thread::{self, JoinHandle};

use flate2::Compression;
use flate2::write::GzEncoder;
use time::format_description::{self, BorrowedFormatItem};
use time::{Duration, OffsetDateTime, PrimitiveDateTime};
use tracing::error;

use crate::Rotation;

/// A log file. It is created again if another program renames or removes it.
#[derive(Debug)]
pub(super) struct LogFile {
    path: PathBuf,
    file: File,
    rotation: Option<Rotation>,
    /// Removes and compresses rotated files, which can take seconds.
    cleanup: Option<JoinHandle<()>>,
}

impl LogFile {
    /// Opens the file for appending. As in etcd, only rotation creates its directory.
    pub(super) fn open(path: &Path, rotation: Option<Rotation>) -> io::Result<Self> {
        if let Some(directory) = path.parent().filter(|_| rotation.is_some()) {
            fs::create_dir_all(directory)?;
        }
        let mut this = Self {
            path: path.to_owned(),
            file: open(path)?,
            rotation,
            cleanup: None,
        };
        this.clean_up();
        Ok(this)
    }

    /// Renames the file after the current time, or a later one if that name is taken.
    fn rotate(&mut self) -> io::Result<()> {
        let mut time = OffsetDateTime::now_utc();
        let backup = loop {
            let backup = backup_path(&self.path, time)?;
            if !backup.exists() && !compressed(&backup).exists() {
                break backup;
            }
            time += Duration::MILLISECOND;
        };
        fs::rename(&self.path, backup)?;
        self.clean_up();
        self.file = open(&self.path)?;
        Ok(())
    }

    /// Starts removing and compressing rotated files on a thread, after the previous run has ended.
    fn clean_up(&mut self) {
        let Some(rotation) = self.rotation else {
            return;
        };
        if let Some(previous) = self.cleanup.take() {
            let _ = previous.join();
        }
        let path = self.path.clone();
        let work = move || {
            if let Err(error) = clean_up(&path, rotation) {
                let path = path.display();
                error!(%path, %error, "cannot remove or compress rotated log files");
            }
        };
        let builder = thread::Builder::new().name("quorate-rotate".to_owned());
        // If no thread can start, the next rotation does the work.
        self.cleanup = builder.spawn(work).ok();
    }
}

impl Write for LogFile {
    fn write(&mut self, lines: &[u8]) -> io::Result<usize> {
        let identity = |file: &fs::Metadata| (file.dev(), file.ino());
        let mut metadata = self.file.metadata()?;
        if !fs::metadata(&self.path).is_ok_and(|it| identity(&it) == identity(&metadata)) {
            self.file = open(&self.path)?;
            metadata = self.file.metadata()?;
        }
        let size = metadata.len().saturating_add(lines.len() as u64);
        let is_full = self.rotation.is_some_and(|it| size > it.bytes_max);
        if is_full && metadata.is_file() && metadata.len() > 0 {
            self.rotate()?;
        }
        self.file.write_all(lines).map(|()| lines.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn open(path: &Path) -> io::Result<File> {
    // Opening a named pipe only for writing would block until it has a reader.
    let is_pipe = fs::metadata(path).is_ok_and(|it| it.file_type().is_fifo());
    let mut options = OpenOptions::new();
    options.read(is_pipe).append(true).create(true).mode(0o644);
    options.open(path)
}

fn time_format() -> Vec<BorrowedFormatItem<'static>> {
    let format = "[year]-[month]-[day]T[hour]-[minute]-[second].[subsecond digits:3]";
    format_description::parse_borrowed::<1>(format).expect("a valid format")
}

fn affixes(path: &Path) -> (String, String) {
    let stem = path.file_stem().unwrap_or_default().to_string_lossy();
    let extension = path.extension().map(|it| format!(".{}", it.display()));
    (format!("{stem}-"), extension.unwrap_or_default())
}

/// For `etcd.log`, a name like `etcd-2026-01-31T23-59-59.000.log`.
fn backup_path(path: &Path, time: OffsetDateTime) -> io::Result<PathBuf> {
    let (prefix, suffix) = affixes(path);
    let time = time.format(&time_format()).map_err(io::Error::other)?;
    Ok(path.with_file_name(format!("{prefix}{time}{suffix}")))
}

fn compressed(backup: &Path) -> PathBuf {
    let mut name = backup.as_os_str().to_owned();
    name.push(".gz");
    name.into()
}

fn clean_up(path: &Path, rotation: Rotation) -> io::Result<()> {
    let ((prefix, suffix), format) = (affixes(path), time_format());
    let time_of = |name: &str| {
        let rest = name.strip_prefix(&prefix)?;
        let time = rest.strip_suffix(&format!("{suffix}.gz"));
        let time = time.or_else(|| rest.strip_suffix(&suffix))?;
        Some(PrimitiveDateTime::parse(time, &format).ok()?.assume_utc())
    };
    let mut times = Vec::new();
    for entry in fs::read_dir(path.with_file_name("."))? {
        times.extend(entry?.file_name().to_str().and_then(time_of));
    }
    times.sort_unstable();
    times.dedup();
    let now = OffsetDateTime::now_utc();
    // Oldest first, so that removals make space for compression.
    for (position, &time) in times.iter().enumerate() {
        let newer = (times.len() - 1 - position) as u64;
        let backup = backup_path(path, time)?;
        if rotation.backups_max.is_some_and(|most| newer >= most)
            || rotation.age_max.is_some_and(|age| now - time > age)
        {
            for file in [compressed(&backup), backup]
                .iter()
                .filter(|it| it.exists())
            {
                fs::remove_file(file)?;
            }
        } else if rotation.compresses && backup.exists() {
            compress(&backup).inspect_err(|_| drop(fs::remove_file(compressed(&backup))))?;
            fs::remove_file(backup)?;
        }
    }
    Ok(())
}

/// Writes a durable compressed copy, replacing the remains of an interrupted attempt.
fn compress(backup: &Path) -> io::Result<()> {
    let (mut source, target) = (File::open(backup)?, File::create(compressed(backup))?);
    target.set_permissions(source.metadata()?.permissions())?;
    let mut encoder = GzEncoder::new(target, Compression::fast());
    io::copy(&mut source, &mut encoder)?;
    encoder.finish()?.sync_all()
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use super::*;

    const ROTATION: Rotation = Rotation {
        bytes_max: 4,
        age_max: None,
        backups_max: None,
        compresses: false,
    };

    fn contents_after(directory: &Path, rotation: Rotation, lines: &[&str]) -> Vec<String> {
        let mut file = LogFile::open(&directory.join("etcd.log"), Some(rotation)).unwrap();
        for line in lines {
            file.write_all(line.as_bytes()).unwrap();
            // Distinct times keep the names in order.
            thread::sleep(std::time::Duration::from_millis(2));
        }
        file.cleanup.take().unwrap().join().unwrap();
        let entries = fs::read_dir(directory).unwrap();
        let mut paths: Vec<_> = entries.map(|it| it.unwrap().path()).collect();
        paths.sort();
        let read = |path: &PathBuf| {
            if path.extension().unwrap() != "gz" {
                return fs::read_to_string(path).unwrap();
            }
            let mut text = "gz:".to_owned();
            let mut decoder = flate2::read::GzDecoder::new(File::open(path).unwrap());
            decoder.read_to_string(&mut text).unwrap();
            text
        };
        paths.iter().map(read).collect()
    }

    #[test]
    fn rotation_keeps_every_line_whole_and_in_order() {
        let directory = tempfile::tempdir().unwrap();
        let lines = ["longer\n", "a\n", "b\n", "c\n"];
        let found = contents_after(&directory.path().join("new"), ROTATION, &lines);
        assert_eq!(found, ["longer\n", "a\nb\n", "c\n"]);
    }

    #[test]
    fn only_the_newest_backups_are_kept_and_compressed() {
        let directory = tempfile::tempdir().unwrap();
        let rotation = Rotation {
            backups_max: Some(2),
            compresses: true,
            ..ROTATION
        };
        let found = contents_after(directory.path(), rotation, &["111", "222", "333", "444"]);
        assert_eq!(found, ["gz:222", "gz:333", "444"]);
    }

    #[test]
    fn old_backups_of_etcd_expire_and_other_files_stay() {
        let directory = tempfile::tempdir().unwrap();
        for name in [
            "etcd-2020-01-31T23-59-59.000.log",
            "etcd-2020-02-01T00-00-00.000.log.gz",
            "etcd-audit-2020-01-31T23-59-59.000.log",
        ] {
            fs::write(directory.path().join(name), &name[..10]).unwrap();
        }
        let rotation = Rotation {
            age_max: Some(std::time::Duration::from_secs(86_400)),
            ..ROTATION
        };
        let found = contents_after(directory.path(), rotation, &["111", "222"]);
        assert_eq!(found, ["111", "etcd-audit", "222"]);
    }

    #[test]
    fn a_renamed_file_is_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("log");
        let mut file = LogFile::open(&path, None).unwrap();
        fs::rename(&path, directory.path().join("log.1")).unwrap();
        file.write_all(b"second\n").unwrap();
        assert_eq!(fs::read_to_string(path).unwrap(), "second\n");
    }
}
