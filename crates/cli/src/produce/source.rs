//! Opens the input, and distinguishes its end from an interruption of its writer.
//!
//! Ctrl-C signals a whole pipeline. If the writer ends first, its output seems to be complete,
//! although it may end within a line.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::AsFd;

use tokio::runtime::Handle;

use super::ProduceArgs;
use crate::failure::Failure;
use crate::signals::Signals;
use crate::values::Separator;

/// The input, before it is read.
pub(super) struct Source {
    file: File,
    /// Known for a regular file.
    pub(super) len: Option<u64>,
}

impl Source {
    pub(super) fn open(args: &ProduceArgs) -> Result<Source, Failure> {
        let path = args.file.as_ref().filter(|path| path.as_os_str() != "-");
        let name = path.map_or("the input".to_owned(), |path| path.display().to_string());
        let failed = |error| Failure::failed(format!("reading {name}: {error}"));
        let file = match path {
            Some(path) => File::open(path),
            None => io::stdin().as_fd().try_clone_to_owned().map(File::from),
        };
        let file = file.map_err(failed)?;
        let metadata = file.metadata().map_err(failed)?;
        if path.is_some() && metadata.is_dir() {
            return Err(Failure::failed(format!("{name} is a directory")).next(
                "Send the directory as an archive: `tar c DIR | timberline produce TOPIC --file -`.",
            ));
        }
        let len = metadata.is_file().then_some(metadata.len());
        Ok(Source { file, len })
    }

    /// Returns a reader for a blocking thread. It fails instead of ending after a signal.
    pub(super) fn into_reader(self, args: &ProduceArgs) -> Result<Box<dyn Read + Send>, Failure> {
        if self.len.is_some() {
            return Ok(Box::new(self.file));
        }
        let line_end = match &args.delimiter {
            None => Some(b'\n'),
            Some(Separator(bytes)) => bytes.first().copied().filter(|_| bytes.len() == 1),
        };
        let has_independent_lines = args.file.is_none() && args.transactional_id.is_none();
        Ok(Box::new(Pipe {
            file: self.file,
            signals: Signals::listen()?,
            runtime: Handle::current(),
            line_end: line_end.filter(|_| has_independent_lines),
            end_has_effect: false,
        }))
    }
}

struct Pipe {
    file: File,
    signals: Signals,
    runtime: Handle,
    /// The byte after which everything that was read is sent, whether or not the input ends.
    line_end: Option<u8>,
    /// Whether an end of the input would now send a last record or commit a transaction.
    end_has_effect: bool,
}

impl Read for Pipe {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = self.file.read(buffer)?;
        if let Some(&last) = buffer[..len].last() {
            self.end_has_effect = Some(last) != self.line_end;
        } else if std::mem::take(&mut self.end_has_effect)
            && let Some(signal) = self.runtime.block_on(self.signals.cause_of_closed_pipe())
        {
            return Err(io::Error::other(format!("interrupted by {signal}")));
        }
        Ok(len)
    }
}
