//! `snapshot`, with etcdctl's command line, and the output of `snapshot status`.

use clap::Subcommand;

use super::context::Context;
use super::print::{Format, Printer, go};
use crate::error::Result;
use crate::output::outln;
use crate::program::program_name;
use crate::snapshot::input::InputFile;
use crate::snapshot::restore::Restore;
use crate::snapshot::save::Save;
use crate::snapshot::summary::Summary;

#[derive(Subcommand)]
pub(super) enum Command {
    /// Save a consistent backup of a running cluster, or what one member holds
    Save(Save),
    #[command(flatten)]
    File(FileCommand),
}

#[derive(Subcommand)]
pub(super) enum FileCommand {
    /// Verify a backup or an etcd snapshot, and show what it holds
    Status(InputFile),
    /// Create the data directory of one member of a new quorate cluster
    Restore(Box<Restore>),
}

impl Command {
    pub(super) async fn run(self, context: &Context) -> Result<()> {
        match self {
            Self::Save(save) => save.run(&context.options).await?,
            Self::File(FileCommand::Status(input)) => {
                context.printer.require(&[Format::Fields, Format::Table])?;
                print(context.printer, &Summary::of_input(&input)?);
            }
            Self::File(FileCommand::Restore(restore)) => restore.run(&context.options).await?,
        }
        Ok(())
    }
}

fn print(printer: Printer, summary: &Summary) {
    let (hash, revision) = (summary.hash, summary.revision);
    let size = summary.total_size;
    let (keys, version) = if printer.is_3_7() {
        (summary.live_keys, Some(&summary.storage_version))
    } else {
        (summary.total_key, None)
    };
    match printer.format {
        Format::Simple | Format::Json if program_name() == "quoratectl" => {
            summary.print(printer.format == Format::Json);
        }
        Format::Json => {
            let rest = version.map_or_else(String::new, |it| format!(r#","version":"{it}""#));
            let totals = format!(r#""totalKey":{keys},"totalSize":{size}"#);
            outln!(r#"{{"hash":{hash},"revision":{revision},{totals}{rest}}}"#);
        }
        Format::Fields => printer.text(|text| {
            text.field("Hash", hash);
            text.field("Revision", revision);
            text.field("Keys", keys);
            text.field("Size", size);
            if let Some(version) = version {
                text.field("Version", version);
            }
        }),
        Format::Simple | Format::Table | Format::Protobuf => {
            let mut headings = vec!["HASH", "REVISION", "TOTAL KEYS", "TOTAL SIZE"];
            headings.extend(version.map(|_| "VERSION"));
            let mut row = vec![
                format!("{hash:x}"),
                revision.to_string(),
                keys.to_string(),
                go::size(size),
            ];
            row.extend(version.cloned());
            printer.rows(&headings, &[row]);
        }
    }
}
