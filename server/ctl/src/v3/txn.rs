//! `txn`: reads comparisons and two lists of requests from standard input.

use std::fmt::Display;

use clap::{Args, Parser};
use quorate_client::v3::equals;
use quorate_proto as pb;
use quorate_proto::compare::{CompareResult, TargetUnion};
use quorate_proto::request_op::Request;
use quorate_proto::response_op::Response;

use super::context::Context;
use super::input::{RequestText, parse_line};
use super::kv::{self, print_delete, print_put, print_range};
use super::long_calls;
use super::print::{Format, Printer, go};
use crate::error::{Error, Result, exit};
use crate::output::{outln, printable_bytes};

#[derive(Args)]
#[command(after_help = "\
The input has three sections, and an empty line ends each: comparisons, the requests to run if all
of them hold, and the requests to run otherwise. Requests are put, get and del with their flags.
A comparison is TARGET(\"KEY\") OPERATOR \"VALUE\". The targets are value, version, create, mod and
lease, and the operators are =, !=, < and >.")]
pub(super) struct Txn {
    /// Prompt for each section
    #[arg(long, short)]
    interactive: bool,
}

#[derive(Parser)]
#[command(
    args_override_self = true,
    disable_help_subcommand = true,
    disable_help_flag = true
)]
struct RequestLine {
    #[command(subcommand)]
    command: kv::Command,
}

impl Txn {
    pub(super) async fn run(self, context: &Context) -> Result<()> {
        context.printer.require(Format::USUAL)?;
        let client = context.connect().await?;
        let request = self.read(context)?;
        print(
            context.printer,
            &long_calls::delete(&client, request).await?,
        );
        Ok(())
    }

    fn read(&self, context: &Context) -> Result<pb::TxnRequest> {
        let input = &mut RequestText::new(context.request_bytes_max);
        Ok(pb::TxnRequest {
            compare: self.section(input, "compares:", comparison)?,
            success: self.section(input, "success requests (get, put, del):", request)?,
            failure: self.section(input, "failure requests (get, put, del):", request)?,
        })
    }

    fn section<T>(
        &self,
        input: &mut RequestText,
        prompt: &str,
        parse: fn(&[u8]) -> Result<T>,
    ) -> Result<Vec<T>> {
        if self.interactive {
            outln!("{prompt}");
        }
        // Parsing waits for the section's end. Otherwise endless input would take minutes to reach
        // the limit, and many times its size in memory.
        let mut text = Vec::new();
        let is_complete = loop {
            let start = text.len();
            if !input.read_line(&mut text).map_err(invalid)? {
                break false;
            }
            if text[start..].trim_ascii().is_empty() {
                text.truncate(start);
                break true;
            }
        };
        let lines = text.split_inclusive(|&byte| byte == b'\n');
        let items = lines.map(|line| parse(line.trim_ascii()));
        let items = items.collect::<Result<_>>()?;
        if !is_complete {
            return Err(invalid(
                "EOF: an empty line must end each of the three sections",
            ));
        }
        Ok(items)
    }
}

fn invalid(message: impl Display) -> Error {
    Error::new(message).with_exit(exit::v3::INVALID_INPUT)
}

fn request(line: &[u8]) -> Result<pb::RequestOp> {
    let RequestLine { command } = parse_line(line).map_err(|reason| {
        invalid(format!(
            "invalid txn request: {} ({reason})",
            printable_bytes(line)
        ))
    })?;
    let request = Some(match command {
        kv::Command::Put(put) => Request::RequestPut(put.request()?),
        kv::Command::Get(get) => Request::RequestRange(get.request()?),
        kv::Command::Del(del) => Request::RequestDeleteRange(del.request()?),
    });
    Ok(pb::RequestOp { request })
}

fn comparison(line: &[u8]) -> Result<pb::Compare> {
    let refuse = |problem| invalid(format!("{problem}: {}", printable_bytes(line)));
    let malformed = || refuse("malformed comparison");
    let (target, key, operator, operand) = split_comparison(line).ok_or_else(malformed)?;
    let result = match operator {
        b"=" => CompareResult::Equal,
        b"!=" => CompareResult::NotEqual,
        b"<" => CompareResult::Less,
        b">" => CompareResult::Greater,
        _ => return Err(malformed()),
    };
    let number = |radix| {
        let text = str::from_utf8(&operand).unwrap_or_default();
        i64::from_str_radix(text, radix).map_err(|_| refuse("invalid txn compare request"))
    };
    let operand = match target {
        b"ver" | b"version" => TargetUnion::Version(number(10)?),
        b"c" | b"create" => TargetUnion::CreateRevision(number(10)?),
        b"m" | b"mod" => TargetUnion::ModRevision(number(10)?),
        b"lease" => TargetUnion::Lease(number(16)?),
        b"val" | b"value" => TargetUnion::Value(operand.into()),
        _ => return Err(malformed()),
    };
    Ok(pb::Compare {
        result: result.into(),
        ..equals(key.into(), operand)
    })
}

type Parts<'a> = (&'a [u8], Vec<u8>, &'a [u8], Vec<u8>);

fn split_comparison(line: &[u8]) -> Option<Parts<'_>> {
    let (target, rest) = line.split_at(line.iter().position(|&byte| byte == b'(')?);
    let (key, rest) = go::unquote(rest[1..].trim_ascii_start())?;
    let rest = rest.strip_prefix(b")")?;
    let (operator, rest) = rest.split_at(rest.iter().position(|byte| b"\"`".contains(byte))?);
    let (operand, rest) = go::unquote(rest)?;
    rest.is_empty()
        .then_some((target, key, operator.trim_ascii(), operand))
}

fn print(printer: Printer, response: &pb::TxnResponse) {
    let outcome = if response.succeeded {
        "SUCCESS"
    } else {
        "FAILURE"
    };
    printer.response(
        response,
        |text| text.line(outcome),
        |text| text.field("Succeeded", response.succeeded),
    );
    if !matches!(printer.format, Format::Simple | Format::Fields) {
        return;
    }
    for result in &response.responses {
        if printer.format == Format::Simple {
            outln!("");
        }
        match &result.response {
            Some(Response::ResponsePut(put)) => print_put(printer, put),
            Some(Response::ResponseRange(range)) => print_range(printer, range),
            Some(Response::ResponseDeleteRange(delete)) => print_delete(printer, delete),
            Some(Response::ResponseTxn(_)) | None => {}
        }
    }
}
