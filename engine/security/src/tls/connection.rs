//! Drives an unbuffered rustls connection on the caller's buffers. rustls does all the cryptography.
//!
//! Output that results from a received record, such as an alert, is queued and sent before the next data. Only the
//! writer therefore sends, and a concurrent reader cannot reorder records.

use std::collections::VecDeque;

use bytes::{Buf, Bytes};
use rustls::client::UnbufferedClientConnection;
use rustls::server::UnbufferedServerConnection;
use rustls::unbuffered::{ConnectionState, EncodeError, EncryptError, UnbufferedStatus};
use rustls::{CommonState, Error, InvalidMessage};

pub const PLAINTEXT_BYTES_MAX: usize = 16 << 10;

/// The maximum size of a record, including its header.
pub const RECORD_BYTES_MAX: usize = HEADER_BYTES + PLAINTEXT_BYTES_MAX + 256;

/// A record starts with its content type, a legacy version of two bytes and the length of its payload in two bytes.
const HEADER_BYTES: usize = 5;

/// The maximum difference between the size of a record that rustls writes and that of its plaintext.
const RECORD_OVERHEAD_BYTES_MAX: usize = 29;

/// Consecutive buffers below this size are copied together so that they share a record.
const SEPARATE_RECORD_BYTES_MIN: usize = 4 << 10;

/// Returns the size of the first record in `bytes`, or the size of a header if the header is incomplete.
///
/// # Errors
/// Returns an error if the bytes are not the start of a TLS record.
pub fn record_len(bytes: &[u8]) -> Result<usize, Error> {
    match *bytes {
        [20..=23, 3, _, high, low, ..] => match HEADER_BYTES + usize::from(u16::from_be_bytes([high, low])) {
            length @ ..=RECORD_BYTES_MAX => Ok(length),
            _ => Err(Error::PeerSentOversizedRecord),
        },
        [] | [20..=23] | [20..=23, 3, ..] => Ok(HEADER_BYTES),
        _ => Err(InvalidMessage::InvalidContentType.into()),
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Record {
    /// At least one byte of application data.
    Data,
    /// Nothing for the application.
    Control,
    /// The notice that the peer will send nothing more.
    Closed,
}

pub(super) enum Side {
    Server(Box<UnbufferedServerConnection>),
    Client(Box<UnbufferedClientConnection>),
}

/// What to do once rustls has processed all its input.
enum Action<'a> {
    Nothing,
    Encrypt { plaintext: &'a [u8], out: &'a mut [u8] },
    Close { out: &'a mut [u8] },
}

/// The result of one call of rustls.
enum Step {
    /// rustls must be called again.
    Continue(Record),
    /// rustls needs more input. The action has written this many bytes.
    Idle(usize),
}

/// One side of a TLS connection. After an error, only [`Self::close`] succeeds.
pub struct TlsConnection {
    pub(super) side: Side,
    /// The records that rustls has produced and that have not been handed out yet.
    pub(super) outgoing: Vec<u8>,
    /// The records of an incomplete handshake message. rustls refers to them until the message is complete.
    retained: Vec<u8>,
    /// The maximum size of `retained`.
    pub(super) retained_bytes_max: usize,
    failure: Option<Error>,
}

impl TlsConnection {
    /// Creates a connection whose caller bounds the size of the handshake.
    pub(super) fn new(side: Side) -> Self {
        Self { side, outgoing: Vec::new(), retained: Vec::new(), retained_bytes_max: usize::MAX, failure: None }
    }

    pub(super) fn state(&self) -> &CommonState {
        match &self.side {
            Side::Server(connection) => connection,
            Side::Client(connection) => connection,
        }
    }

    /// Decrypts one whole record, whose size [`record_len`] gives, and passes its application data to `deliver`.
    ///
    /// # Errors
    /// Returns an error if the record is not authentic, violates the protocol, or is a fatal alert.
    pub fn open(&mut self, record: &mut [u8], mut deliver: impl FnMut(&[u8])) -> Result<Record, Error> {
        self.run(record, &mut deliver, Action::Nothing).map(|(record, _)| record)
    }

    /// Returns the space that [`Self::seal`] needs for `plaintext_bytes`, and [`Self::close`] for none.
    pub const fn sealed_bytes_max(plaintext_bytes: usize) -> usize {
        // There are at most three records for each large buffer. The constant covers queued alerts and key updates.
        let records = 3 * (plaintext_bytes / SEPARATE_RECORD_BYTES_MIN) + 8;
        plaintext_bytes + records * RECORD_OVERHEAD_BYTES_MAX
    }

    /// Removes `length` bytes from the front of `plaintext` and writes them to `out` as records. Returns their size.
    ///
    /// # Errors
    /// Returns an error if the connection has failed, or if it uses TLS 1.2 and its key is used up.
    ///
    /// # Panics
    /// Panics if `plaintext` has fewer than `length` bytes.
    pub fn seal(&mut self, plaintext: &mut VecDeque<Bytes>, length: usize, out: &mut [u8]) -> Result<usize, Error> {
        let mut remaining = length;
        let mut written = 0;
        let mut gathered = Vec::new();
        while remaining > 0 {
            let part = plaintext.front_mut().expect("the caller passes enough plaintext");
            let count = remaining.min(part.len());
            remaining -= count;
            let is_separate = count >= SEPARATE_RECORD_BYTES_MIN || (remaining == 0 && gathered.is_empty());
            if !is_separate {
                gathered.extend_from_slice(&part[..count]);
            }
            if !gathered.is_empty()
                && (is_separate || remaining == 0 || gathered.len() >= 3 * SEPARATE_RECORD_BYTES_MIN)
            {
                written += self.write(Action::Encrypt { plaintext: &gathered, out: &mut out[written..] })?;
                gathered.clear();
            }
            if is_separate {
                written += self.write(Action::Encrypt { plaintext: &part[..count], out: &mut out[written..] })?;
            }
            part.advance(count);
            if part.is_empty() {
                plaintext.pop_front();
            }
        }
        Ok(written)
    }

    /// Returns the last records to send: the alert about a failure, if there is one, or else the closing notice.
    pub fn close(&mut self) -> Vec<u8> {
        let mut out = vec![0; Self::sealed_bytes_max(0)];
        match self.write(Action::Close { out: &mut out }) {
            Ok(written) => out[..written].to_vec(),
            Err(_) => std::mem::take(&mut self.outgoing),
        }
    }

    fn write(&mut self, action: Action<'_>) -> Result<usize, Error> {
        self.run(&mut [], &mut |_| {}, action).map(|(_, written)| written)
    }

    /// Lets rustls process `record`, which may be empty, and then performs `action`.
    fn run(
        &mut self,
        record: &mut [u8],
        deliver: &mut impl FnMut(&[u8]),
        mut action: Action<'_>,
    ) -> Result<(Record, usize), Error> {
        if let Some(failure) = &self.failure {
            return Err(failure.clone());
        }
        let mut retained = std::mem::take(&mut self.retained);
        let mut input = if retained.is_empty() {
            record
        } else {
            retained.reserve_exact(record.len());
            retained.extend_from_slice(record);
            retained.as_mut_slice()
        };
        let mut received = Record::Control;
        let result = loop {
            match self.step(&mut input, deliver, &mut action) {
                Ok(Step::Continue(Record::Control)) => {}
                Ok(Step::Continue(content)) => received = content,
                Ok(Step::Idle(written)) if input.len() <= self.retained_bytes_max => break Ok((received, written)),
                Ok(Step::Idle(_)) => break Err(InvalidMessage::HandshakePayloadTooLarge.into()),
                Err(error) => break Err(error),
            }
        };
        match &result {
            Ok(_) => self.retained = input.to_vec(),
            Err(error) => {
                self.failure = Some(Error::clone(error));
                // rustls hands out its queued alert before it looks at any input.
                while self.state().wants_write() && self.step(&mut input, deliver, &mut Action::Nothing).is_ok() {}
            }
        }
        result
    }

    /// Calls rustls once, and removes the bytes that it no longer needs from the front of `input`.
    fn step(
        &mut self,
        input: &mut &mut [u8],
        deliver: &mut impl FnMut(&[u8]),
        action: &mut Action<'_>,
    ) -> Result<Step, Error> {
        let outgoing = &mut self.outgoing;
        let (discard, step) = match &mut self.side {
            Side::Server(side) => handle_status(side.process_tls_records(input), outgoing, deliver, action),
            Side::Client(side) => handle_status(side.process_tls_records(input), outgoing, deliver, action),
        };
        *input = &mut std::mem::take(input)[discard..];
        step
    }
}

/// Acts on the state of rustls. Also returns the number of input bytes to discard.
fn handle_status<Data>(
    status: UnbufferedStatus<'_, '_, Data>,
    outgoing: &mut Vec<u8>,
    deliver: &mut impl FnMut(&[u8]),
    action: &mut Action<'_>,
) -> (usize, Result<Step, Error>) {
    let UnbufferedStatus { mut discard, state } = status;
    let step = state.and_then(|state| match (state, action) {
        (ConnectionState::ReadTraffic(mut traffic), _) => {
            while let Some(record) = traffic.next_record() {
                let record = record?;
                discard += record.discard;
                deliver(record.payload);
            }
            Ok(Step::Continue(Record::Data))
        }
        (ConnectionState::EncodeTlsData(mut data), _) => {
            let start = outgoing.len();
            if let Err(EncodeError::InsufficientSize(size)) = data.encode(&mut []) {
                outgoing.resize(start + size.required_size, 0);
                data.encode(&mut outgoing[start..]).map_err(|_| Error::EncryptError)?;
            }
            Ok(Step::Continue(Record::Control))
        }
        (ConnectionState::TransmitTlsData(data), _) => {
            data.done();
            Ok(Step::Continue(Record::Control))
        }
        (ConnectionState::PeerClosed, _) => Ok(Step::Continue(Record::Closed)),
        (_, Action::Nothing) => Ok(Step::Idle(0)),
        (ConnectionState::WriteTraffic(mut traffic), Action::Encrypt { plaintext, out }) => {
            write_after_queued(outgoing, out, |out| traffic.encrypt(plaintext, out))
        }
        (ConnectionState::WriteTraffic(mut traffic), Action::Close { out }) => {
            write_after_queued(outgoing, out, |out| traffic.queue_close_notify(out))
        }
        _ => Err(Error::EncryptError),
    });
    (discard, step)
}

/// Moves the queued records to `out`, and lets `write` append to them.
fn write_after_queued(
    queued: &mut Vec<u8>,
    out: &mut [u8],
    write: impl FnOnce(&mut [u8]) -> Result<usize, EncryptError>,
) -> Result<Step, Error> {
    let (head, rest) = out.split_at_mut_checked(queued.len()).ok_or(Error::EncryptError)?;
    head.copy_from_slice(&std::mem::take(queued));
    let written = write(rest).map_err(|error| Error::General(format!("failed to encrypt: {error}")))?;
    Ok(Step::Idle(head.len() + written))
}
