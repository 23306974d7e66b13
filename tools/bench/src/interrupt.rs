//! Turns SIGINT and SIGTERM into a request to finish early.

use std::io::{self, Read};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::{flag, low_level};

/// Signals within this time count as one. `timeout` signals both its child and the child's process group.
const REPEAT_WINDOW: Duration = Duration::from_millis(300);

/// Returns a flag that the first SIGINT or SIGTERM sets. A later one ends the process without cleaning up.
///
/// # Errors
/// Returns the OS error if the signal handlers, their socket pair or their thread cannot be set up.
pub fn watch_signals() -> io::Result<Arc<AtomicBool>> {
    let interrupt = Arc::new(AtomicBool::new(false));
    let is_fatal = Arc::new(AtomicBool::new(false));
    let (mut reader, writer) = UnixStream::pair()?;
    for signal in [SIGINT, SIGTERM] {
        flag::register_conditional_shutdown(signal, 128 + signal, Arc::clone(&is_fatal))?;
        flag::register(signal, Arc::clone(&interrupt))?;
        low_level::pipe::register(signal, writer.try_clone()?)?;
    }
    thread::Builder::new().name("signals".to_owned()).spawn(move || {
        if reader.read_exact(&mut [0]).is_ok() {
            thread::sleep(REPEAT_WINDOW);
            is_fatal.store(true, Ordering::SeqCst);
        }
    })?;
    Ok(interrupt)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn immediate_repeat_does_not_end_the_process() {
        let interrupt = watch_signals().unwrap();
        low_level::raise(SIGTERM).unwrap();
        low_level::raise(SIGTERM).unwrap();
        assert!(interrupt.load(Ordering::SeqCst));
    }
}
