//! Finds ports for the processes that a benchmark starts on this machine.

use std::net::{Ipv4Addr, TcpListener};

use crate::error::BenchError;

/// Returns loopback ports that were free a moment ago. They differ, because all are bound at the same time.
///
/// # Errors
/// Fails if `N` loopback ports cannot be bound at the same time.
pub fn free_ports<const N: usize>() -> Result<[u16; N], BenchError> {
    let failed = |error| BenchError::with_context("failed to find a free port", error);
    let mut ports = [0; N];
    let mut listeners = Vec::new();
    for port in &mut ports {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).map_err(failed)?;
        *port = listener.local_addr().map_err(failed)?.port();
        listeners.push(listener);
    }
    Ok(ports)
}
