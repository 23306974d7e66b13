//! A fixed amount of work that resembles a broker's, whose CPU time is the unit of the baseline.
//!
//! In each round, a server thread wakes up, reads a request from a loopback socket, copies it to memory that is not in
//! the CPU's caches, updates an index, and responds. It uses no code of the broker, so a regression there does not slow
//! it down. Any change to this file needs a new baseline.

use std::collections::BTreeMap;
use std::hint::black_box;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::thread;

use sakia_bench::error::BenchError;

use crate::cpu::this_thread_seconds;

const ROUNDS: u32 = 20_000;
const REQUEST_BYTES: usize = 16 << 10;
const RESPONSE_BYTES: usize = 64;
const LOG_BYTES: usize = 128 << 20;
const INDEX_KEYS: u32 = 4096;
const INDEX_UPDATES_PER_ROUND: usize = 32;

/// Runs the calibration, and returns the CPU time of its server for one round.
pub(super) fn cpu_seconds_per_round() -> Result<f64, BenchError> {
    let seconds = run().map_err(|error| BenchError::with_context("failed to run the calibration", error))?;
    Ok(seconds / f64::from(ROUNDS))
}

fn run() -> io::Result<f64> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let client = TcpStream::connect(listener.local_addr()?)?;
    let (server, _) = listener.accept()?;
    // Each side owns its socket, so a failure on one side ends the other.
    let server = thread::spawn(|| serve(server));
    send_requests(client)?;
    server.join().expect("the server does not panic")
}

fn send_requests(mut socket: TcpStream) -> io::Result<()> {
    socket.set_nodelay(true)?;
    let request = vec![1; REQUEST_BYTES];
    for _ in 0..ROUNDS {
        socket.write_all(&request)?;
        socket.read_exact(&mut [0; RESPONSE_BYTES])?;
    }
    Ok(())
}

/// Returns the CPU seconds of all rounds.
fn serve(mut socket: TcpStream) -> io::Result<f64> {
    socket.set_nodelay(true)?;
    let mut request = vec![0; REQUEST_BYTES];
    // A fill with zeros would leave the page faults to the measured rounds.
    let mut log = vec![1_u8; LOG_BYTES];
    let mut position = 0;
    let mut index = BTreeMap::new();
    let mut rng = fastrand::Rng::with_seed(0);
    // The kernel updates a running thread's CPU time only at timer ticks and when the thread yields.
    thread::yield_now();
    let before = this_thread_seconds();
    for _ in 0..ROUNDS {
        socket.read_exact(&mut request)?;
        log[position..][..REQUEST_BYTES].copy_from_slice(&request);
        position = (position + REQUEST_BYTES) % LOG_BYTES;
        for _ in 0..INDEX_UPDATES_PER_ROUND {
            index.insert(rng.u32(..INDEX_KEYS), Box::new(position));
        }
        black_box((&log, &index));
        socket.write_all(&[0; RESPONSE_BYTES])?;
    }
    Ok(this_thread_seconds() - before)
}
