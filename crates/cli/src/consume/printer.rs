//! Writes records to standard output, decoding them if requested.

use std::io::{self, BufWriter, StdoutLock, Write};

use timberline_client::{BatchRecord, Client};

use super::format::Template;
use super::scalar::Scalar;
use super::{ConsumeArgs, RecordFormat};
use crate::failure::Failure;
use crate::json::{Decoded, RecordJson};
use crate::schema::Decoder;
use crate::terminal::Destination;
use crate::values::Separator;

/// Size of the output buffer.
const OUTPUT_BYTES: usize = 256 << 10;

/// The output format for records.
enum Style<'a> {
    Raw(&'a [u8]),
    Template(&'a Template),
    /// The key and value, joined by this separator.
    Pair(&'a [u8]),
    Line,
    JsonLine,
    JsonArray,
}

pub(super) struct Printer<'a> {
    out: BufWriter<StdoutLock<'static>>,
    destination: Destination,
    style: Style<'a>,
    first: bool,
    decoder: Option<Decoder>,
    /// The formats of keys and values that have no schema.
    scalars: [Option<Scalar>; 2],
}

impl<'a> Printer<'a> {
    pub(super) async fn new(
        args: &'a ConsumeArgs,
        client: &Client,
    ) -> Result<Printer<'a>, Failure> {
        let decoder = match args.decode {
            true => Some(Decoder::new(
                Box::pin(args.registry.open(&args.client, Some(client))).await?,
            )?),
            false => None,
        };
        let style = match (&args.format, &args.key_separator, args.output) {
            _ if args.raw => Style::Raw(
                args.delimiter
                    .as_ref()
                    .map_or(&[], |Separator(bytes)| bytes),
            ),
            (Some(template), ..) => Style::Template(template),
            (_, Some(Separator(bytes)), _) => Style::Pair(bytes),
            (.., Some(RecordFormat::Json)) => Style::JsonArray,
            (.., Some(RecordFormat::Jsonl)) => Style::JsonLine,
            _ => Style::Line,
        };
        Ok(Printer {
            scalars: [args.key_as, args.value_as],
            decoder,
            out: BufWriter::with_capacity(OUTPUT_BYTES, io::stdout().lock()),
            destination: Destination::of_stdout(),
            style,
            first: true,
        })
    }

    pub(super) fn begin(&mut self) -> io::Result<()> {
        match self.style {
            Style::JsonArray => self.out.write_all(b"["),
            _ => Ok(()),
        }
    }

    pub(super) fn end(&mut self) -> io::Result<()> {
        if matches!(self.style, Style::JsonArray) {
            let end: &[u8] = if self.first { b"]\n" } else { b"\n]\n" };
            self.out.write_all(end)?;
        }
        self.out.flush()
    }

    pub(super) fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }

    pub(super) async fn print(
        &mut self,
        topic: &str,
        partition: i32,
        record: &BatchRecord,
    ) -> Result<(), Failure> {
        let mut decoded = match &mut self.decoder {
            Some(decoder) => {
                // Small numbers look like schema IDs.
                let with_key = !matches!(self.style, Style::Line) && self.scalars[0].is_none();
                Box::pin(decoder.decode(record, [with_key, self.scalars[1].is_none()])).await?
            }
            None => [None, None],
        };
        let is_json = matches!(self.style, Style::JsonLine | Style::JsonArray);
        for (part, data) in [&record.key, &record.value].into_iter().enumerate() {
            if let (Some(scalar), Some(data)) = (self.scalars[part], data) {
                decoded[part] = Some(scalar.decode(data, is_json));
            }
        }
        if is_json || matches!(decoded, [None, None]) {
            return Ok(self.write(topic, partition, record, decoded)?);
        }
        let (mut shown, offset) = (record.clone(), record.offset);
        for ((name, data), decoded) in [("key", &mut shown.key), ("value", &mut shown.value)]
            .into_iter()
            .zip(decoded)
        {
            match decoded {
                Some(Ok(part)) => *data = Some(part.json.into()),
                Some(Err(reason)) => {
                    let _ = writeln!(
                        io::stderr(),
                        "warning: {topic}/{partition} at {offset}: the {name} is not decoded: {reason}"
                    );
                    let is_binary = |bytes: &[u8]| {
                        str::from_utf8(bytes).map_or(true, |text| text.contains(char::is_control))
                    };
                    if let Some(bytes) = data.as_mut().filter(|bytes| is_binary(bytes)) {
                        *bytes = bytes.escape_ascii().collect();
                    }
                }
                None => {}
            }
        }
        Ok(self.write(topic, partition, &shown, [None, None])?)
    }

    fn write(
        &mut self,
        topic: &str,
        partition: i32,
        record: &BatchRecord,
        decoded: [Option<Decoded>; 2],
    ) -> io::Result<()> {
        let value = record.value.as_deref().unwrap_or_default();
        let (out, destination) = (&mut self.out, self.destination);
        match self.style {
            Style::Raw(delimiter) => {
                out.write_all(value)?;
                out.write_all(delimiter)?;
            }
            Style::Template(template) => {
                template.write(out, destination, topic, partition, record)?
            }
            Style::Pair(separator) => {
                destination.write(out, record.key.as_deref().unwrap_or_default())?;
                out.write_all(separator)?;
                destination.write(out, value)?;
                out.write_all(b"\n")?;
            }
            Style::Line => {
                destination.write(out, value)?;
                out.write_all(b"\n")?;
            }
            Style::JsonLine | Style::JsonArray => {
                if matches!(self.style, Style::JsonArray) {
                    out.write_all(if self.first { b"\n" } else { b",\n" })?;
                }
                destination.write_json(
                    out,
                    &RecordJson::of(topic, partition, record).with_decoded(decoded)?,
                )?;
                if matches!(self.style, Style::JsonLine) {
                    out.write_all(b"\n")?;
                }
            }
        }
        self.first = false;
        Ok(())
    }
}
