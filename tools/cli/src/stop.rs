//! Detects shutdown requests: a signal, or the end of standard input.
//!
//! A child of `sakia dev` watches its standard input, which is a pipe from the parent. The parent closes it to request
//! a shutdown, and the kernel closes it if the parent dies.

use std::io::{self, Read};
use std::os::unix::net::UnixStream;
use std::sync::mpsc::Sender;
use std::thread;

use clap::ValueEnum;
use signal_hook::consts::{SIGINT, SIGTERM};

/// Whether the end of standard input requests a shutdown.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Input {
    /// Ignore standard input.
    Ignored,
    /// Shut down when standard input is closed.
    Watched,
}

/// Sends an event for each SIGTERM and SIGINT. The handlers replace the default ones, which would terminate the process
/// immediately.
///
/// # Errors
/// Returns the OS error if the signal handlers, their socket pair or their thread cannot be set up.
pub fn on_signal<T: Send + 'static>(sender: Sender<T>, make_event: impl Fn() -> T + Send + 'static) -> io::Result<()> {
    let (mut reader, writer) = UnixStream::pair()?;
    signal_hook::low_level::pipe::register(SIGINT, writer.try_clone()?)?;
    signal_hook::low_level::pipe::register(SIGTERM, writer)?;
    thread::Builder::new().name("signals".to_owned()).spawn(move || {
        let mut byte = [0];
        while reader.read_exact(&mut byte).is_ok() && sender.send(make_event()).is_ok() {}
    })?;
    Ok(())
}

/// Sends `event` when standard input is closed, if it is watched.
///
/// # Errors
/// Returns the OS error if the thread that reads the input cannot be started.
pub fn on_input_end<T: Send + 'static>(input: Input, sender: Sender<T>, event: T) -> io::Result<()> {
    if input == Input::Ignored {
        return Ok(());
    }
    thread::Builder::new().name("input".to_owned()).spawn(move || {
        // Input is discarded, and a read error counts as the end of input.
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
        // The receiver is gone only if the process is already exiting.
        let _ = sender.send(event);
    })?;
    Ok(())
}
