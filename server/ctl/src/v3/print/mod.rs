//! etcdctl's output formats. Commands supply the text of `simple` and `fields`.

pub(super) mod go;
mod json;
mod table;

use std::fmt::Display;
use std::io::Write as _;

use clap::ValueEnum;
use prost::Message;
use quorate_proto as pb;

pub(super) use json::{Response, header_members, to_json};

use crate::error::{Error, Result, exit};
use crate::output;
use crate::program::OutputVersion;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Format {
    Simple,
    Json,
    Fields,
    Protobuf,
    Table,
}

impl Format {
    /// The formats that most commands support besides `simple` and `json`.
    pub(super) const USUAL: &[Self] = &[Self::Fields, Self::Protobuf];

    pub(super) fn parse(name: &str) -> Result<Self> {
        Self::from_str(name, false).map_err(|_| unsupported("unsupported output format"))
    }
}

pub(super) fn unsupported(message: impl Display) -> Error {
    Error::new(message).with_exit(exit::v3::UNSUPPORTED)
}

#[derive(Clone, Copy)]
pub(super) struct Printer {
    pub(super) format: Format,
    /// Whether to leave out the text that etcdctl mixes into its JSON.
    pub(super) is_only_json: bool,
    pub(super) hex: bool,
    pub(super) version: OutputVersion,
}

impl Printer {
    pub(super) fn is_3_7(self) -> bool {
        self.version == OutputVersion::V3_7
    }

    /// Fails unless the format is `simple`, `json` or one of `others`. Commands call this first, so
    /// that a write is not applied without its result being shown.
    pub(super) fn require(self, others: &[Format]) -> Result<()> {
        if matches!(self.format, Format::Simple | Format::Json) || others.contains(&self.format) {
            return Ok(());
        }
        let name = format!("{:?}", self.format).to_lowercase();
        Err(unsupported(format!(
            "{name} not supported as output format"
        )))
    }

    pub(super) fn text(self, write: impl FnOnce(&mut Text)) {
        let mut text = Text {
            bytes: Vec::new(),
            has_data: false,
            hex: self.hex,
            is_3_7: self.is_3_7(),
        };
        write(&mut text);
        if self.format == Format::Simple && !text.has_data {
            output::text(&text.bytes);
        } else {
            output::raw(&text.bytes);
        }
    }

    /// Prints a response. `fields` writes the fields after the header.
    pub(super) fn response(
        self,
        response: &impl Response,
        simple: impl FnOnce(&mut Text),
        fields: impl FnOnce(&mut Text),
    ) {
        self.text(|text| match self.format {
            Format::Simple | Format::Table => simple(text),
            Format::Json => text.line(to_json(response)),
            Format::Protobuf => text.protobuf(response),
            Format::Fields => {
                text.header(response.header());
                fields(text);
            }
        });
    }

    pub(super) fn confirmation(self, response: &impl Response, line: impl AsRef<[u8]>) {
        self.response(response, |text| text.raw_line(line.as_ref()), |_| {});
    }

    pub(super) fn rows(self, headings: &[&str], rows: &[Vec<String>]) {
        let printable = |row: &Vec<String>| row.iter().map(|it| output::printable(it)).collect();
        let rows: Vec<Vec<String>> = rows.iter().map(printable).collect();
        self.text(|text| match self.format == Format::Table {
            true => table::write(text, headings, &rows),
            false => rows.iter().for_each(|row| text.line(row.join(", "))),
        });
    }
}

pub(super) struct Text {
    bytes: Vec<u8>,
    /// Whether it has keys or values, which are printed unchanged also on a terminal.
    has_data: bool,
    hex: bool,
    pub(super) is_3_7: bool,
}

impl Text {
    pub(super) fn line(&mut self, line: impl Display) {
        writeln!(self.bytes, "{line}").expect("writing to memory");
    }

    pub(super) fn raw_line(&mut self, line: &[u8]) {
        self.bytes.extend_from_slice(line);
        self.bytes.push(b'\n');
    }

    pub(super) fn data(&mut self, data: &[u8]) {
        self.has_data = true;
        if !self.hex {
            return self.raw_line(data);
        }
        for byte in data {
            write!(self.bytes, "\\x{byte:02x}").expect("writing to memory");
        }
        self.bytes.push(b'\n');
    }

    pub(super) fn key_and_value(&mut self, kv: &pb::KeyValue) {
        self.data(&kv.key);
        self.data(&kv.value);
    }

    pub(super) fn protobuf(&mut self, message: &impl Message) {
        self.bytes.extend(message.encode_to_vec());
    }

    pub(super) fn field(&mut self, name: &str, value: impl Display) {
        self.line(format_args!("\"{name}\" : {value}"));
    }

    pub(super) fn quoted_field(&mut self, name: &str, value: impl AsRef<[u8]>) {
        self.field(name, go::quote(value.as_ref()));
    }

    pub(super) fn id_field(&mut self, name: &str, id: u64) {
        if self.hex && self.is_3_7 {
            return self.field(name, format_args!("{id:x}"));
        }
        self.field(name, id);
    }

    pub(super) fn lease_field(&mut self, name: &str, id: i64) {
        if self.hex && self.is_3_7 {
            return self.field(name, format_args!("{id:016x}"));
        }
        self.field(name, id);
    }

    pub(super) fn header(&mut self, header: Option<pb::ResponseHeader>) {
        let header = header.unwrap_or_default();
        self.id_field("ClusterID", header.cluster_id);
        self.id_field("MemberID", header.member_id);
        if header.revision > 0 || !self.is_3_7 {
            self.field("Revision", header.revision);
        }
        self.field("RaftTerm", header.raft_term);
    }

    pub(super) fn kv_fields(&mut self, prefix: &str, kv: &pb::KeyValue) {
        let name = |name| format!("{prefix}{name}");
        self.quoted_field(&name("Key"), &kv.key);
        self.field(&name("CreateRevision"), kv.create_revision);
        self.field(&name("ModRevision"), kv.mod_revision);
        self.field(&name("Version"), kv.version);
        self.quoted_field(&name("Value"), &kv.value);
        self.lease_field(&name("Lease"), kv.lease);
    }
}
