//! Protects the records of an established connection (RFC 8446, section 5; RFC 5288; RFC 7905).
//!
//! rustls hands over the traffic keys after the handshake, through its interface for kernel TLS, and derives the later
//! keys. ring encrypts. This module only frames records, in the caller's buffers, which saves the allocation and the
//! extra copies that rustls makes for each record.
//!
//! Receiving never produces output. A key update that the peer requests is sent with the next record, so a concurrent
//! reader and writer cannot reorder records.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use ring::aead::{AES_128_GCM, AES_256_GCM, Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use rustls::client::ClientConnectionData;
use rustls::crypto::cipher::{self, Iv, make_tls12_aad};
use rustls::kernel::KernelConnection;
use rustls::server::ServerConnectionData;
use rustls::{
    AlertDescription, ConnectionTrafficSecrets, ContentType, Error, ExtractedSecrets, InvalidMessage, PeerMisbehaved,
    ProtocolVersion,
};

/// The maximum number of plaintext bytes in a record.
pub const PLAINTEXT_BYTES_MAX: usize = 16 << 10;

/// The maximum size of a record, including its header.
pub const RECORD_BYTES_MAX: usize = HEADER_BYTES + PLAINTEXT_BYTES_MAX + 256;

/// A record starts with its content type, a legacy version of two bytes and the length of its payload in two bytes.
const HEADER_BYTES: usize = 5;
const TAG_BYTES: usize = 16;
/// With AES-GCM in TLS 1.2, the payload starts with this many bytes of the nonce.
const EXPLICIT_NONCE_BYTES: usize = 8;

/// The number of bytes that one key encrypts. This is half of the limit of AES-GCM in RFC 8446, section 5.5.
const KEY_USAGE_BYTES_MAX: u64 = 1 << 37;

/// A handshake message starts with its type and its length in three bytes.
const MESSAGE_HEADER_BYTES: usize = 4;
const NEW_SESSION_TICKET: u8 = 4;
const KEY_UPDATE: u8 = 24;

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

/// The meaning of a decrypted record.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Record {
    /// Application data, at this non-empty range of the record.
    Data(Range<usize>),
    /// The record has nothing for the application.
    Control,
    /// The peer will send nothing more.
    Closed,
}

/// The part of a rustls connection that derives new keys.
pub(super) enum KeySchedule {
    Server(KernelConnection<ServerConnectionData>),
    Client(KernelConnection<ClientConnectionData>),
}

/// The key of one direction.
struct TrafficKey {
    key: LessSafeKey,
    iv: Iv,
    sequence: u64,
    /// The bytes that the key has encrypted. Each record counts with two more cipher blocks, for padding and its tag.
    used_bytes: u64,
}

impl TrafficKey {
    fn new((sequence, secrets): (u64, ConnectionTrafficSecrets)) -> Result<Self, Error> {
        let (algorithm, key, iv) = match secrets {
            ConnectionTrafficSecrets::Aes128Gcm { key, iv } => (&AES_128_GCM, key, iv),
            ConnectionTrafficSecrets::Aes256Gcm { key, iv } => (&AES_256_GCM, key, iv),
            ConnectionTrafficSecrets::Chacha20Poly1305 { key, iv } => (&CHACHA20_POLY1305, key, iv),
            _ => return Err(Error::EncryptError),
        };
        let key = LessSafeKey::new(UnboundKey::new(algorithm, key.as_ref()).map_err(|_| Error::EncryptError)?);
        Ok(Self { key, iv, sequence, used_bytes: 0 })
    }

    /// Returns the sequence number and the nonce of the next record. It never returns the same ones twice.
    fn next_nonce(&mut self) -> Result<(u64, [u8; NONCE_LEN]), Error> {
        let sequence = self.sequence;
        self.sequence = sequence.checked_add(1).ok_or(Error::EncryptError)?;
        Ok((sequence, cipher::Nonce::new(&self.iv, sequence).0))
    }
}

/// Encrypts and decrypts the records of one connection. After an error, the connection must be closed.
pub struct RecordLayer {
    schedule: KeySchedule,
    is_tls13: bool,
    explicit_nonce_bytes: usize,
    receiving: TrafficKey,
    sending: TrafficKey,
    is_update_requested: bool,
    /// The start of a handshake message that continues in the next record. It is shorter than a full record.
    partial_message: Vec<u8>,
}

impl RecordLayer {
    pub(super) fn new(secrets: ExtractedSecrets, schedule: KeySchedule) -> Result<Self, Error> {
        let version = match &schedule {
            KeySchedule::Server(schedule) => schedule.protocol_version(),
            KeySchedule::Client(schedule) => schedule.protocol_version(),
        };
        let is_tls13 = version == ProtocolVersion::TLSv1_3;
        let is_chacha = matches!(secrets.tx.1, ConnectionTrafficSecrets::Chacha20Poly1305 { .. });
        Ok(Self {
            schedule,
            is_tls13,
            explicit_nonce_bytes: if is_tls13 || is_chacha { 0 } else { EXPLICIT_NONCE_BYTES },
            receiving: TrafficKey::new(secrets.rx)?,
            sending: TrafficKey::new(secrets.tx)?,
            is_update_requested: false,
            partial_message: Vec::new(),
        })
    }

    /// Decrypts one whole record in place. [`record_len`] gives its size.
    ///
    /// # Errors
    /// Returns an error if the record is not authentic, violates the protocol, or is a fatal alert.
    pub fn open(&mut self, record: &mut [u8]) -> Result<Record, Error> {
        let (kind, range) = self.decrypt(record)?;
        if kind != ContentType::Handshake && !self.partial_message.is_empty() {
            return Err(PeerMisbehaved::MessageInterleavedWithHandshakeMessage.into());
        }
        match (kind, &record[range.clone()]) {
            (ContentType::ApplicationData, []) => Ok(Record::Control),
            (ContentType::ApplicationData, _) => Ok(Record::Data(range)),
            (ContentType::Alert, &[_, description]) => match AlertDescription::from(description) {
                AlertDescription::CloseNotify => Ok(Record::Closed),
                // Java sends this before it closes a connection.
                AlertDescription::UserCanceled => Ok(Record::Control),
                fatal => Err(Error::AlertReceived(fatal)),
            },
            (ContentType::Handshake, fragment @ [_, ..]) if self.is_tls13 => {
                self.handle_handshake_fragment(fragment).map(|()| Record::Control)
            }
            // This includes renegotiation in TLS 1.2.
            _ => Err(InvalidMessage::UnexpectedMessage("record after the handshake").into()),
        }
    }

    /// Returns the content type and the position of the plaintext.
    fn decrypt(&mut self, record: &mut [u8]) -> Result<(ContentType, Range<usize>), Error> {
        let start = HEADER_BYTES + self.explicit_nonce_bytes;
        let length = record.len().checked_sub(start + TAG_BYTES).ok_or(Error::DecryptError)?;
        if length > PLAINTEXT_BYTES_MAX + usize::from(self.is_tls13) {
            return Err(Error::PeerSentOversizedRecord);
        }
        let (head, payload) = record.split_at_mut(start);
        let (sequence, mut nonce) = self.receiving.next_nonce()?;
        nonce[NONCE_LEN - self.explicit_nonce_bytes..].copy_from_slice(&head[HEADER_BYTES..]);
        let (key, nonce) = (&self.receiving.key, Nonce::assume_unique_for_key(nonce));
        if !self.is_tls13 {
            let kind = ContentType::from(head[0]);
            let version = ProtocolVersion::from(u16::from_be_bytes([head[1], head[2]]));
            let aad = Aad::from(make_tls12_aad(sequence, kind, version, length));
            key.open_in_place(nonce, aad, payload).map_err(|_| Error::DecryptError)?;
            return Ok((kind, start..start + length));
        }
        // The plaintext of TLS 1.3 is followed by its real content type and by zeros as padding.
        let inner = key.open_in_place(nonce, Aad::from(&*head), payload).map_err(|_| Error::DecryptError)?;
        let length = inner.iter().rposition(|byte| *byte != 0).ok_or(PeerMisbehaved::IllegalTlsInnerPlaintext)?;
        Ok((ContentType::from(inner[length]), start..start + length))
    }

    /// Handles the handshake messages that TLS 1.3 allows after the handshake.
    fn handle_handshake_fragment(&mut self, fragment: &[u8]) -> Result<(), Error> {
        let mut messages = std::mem::take(&mut self.partial_message);
        messages.extend_from_slice(fragment);
        let mut remaining = messages.as_slice();
        while let [kind, high, middle, low, ref rest @ ..] = *remaining {
            let length = usize::from(high) << 16 | usize::from(middle) << 8 | usize::from(low);
            let is_ticket = kind == NEW_SESSION_TICKET
                && length < PLAINTEXT_BYTES_MAX - MESSAGE_HEADER_BYTES
                && matches!(self.schedule, KeySchedule::Client(_));
            match (kind, length, rest) {
                // Sessions are not resumed, so tickets are ignored.
                _ if is_ticket && rest.len() >= length => remaining = &rest[length..],
                _ if is_ticket => break,
                (KEY_UPDATE, 1, []) => break,
                // A key update must end its record.
                (KEY_UPDATE, 1, &[is_requested @ (0 | 1)]) => {
                    self.is_update_requested |= is_requested == 1;
                    self.receiving = TrafficKey::new(match &mut self.schedule {
                        KeySchedule::Server(schedule) => schedule.update_rx_secret()?,
                        KeySchedule::Client(schedule) => schedule.update_rx_secret()?,
                    })?;
                    return Ok(());
                }
                _ => return Err(InvalidMessage::UnexpectedMessage("handshake message after the handshake").into()),
            }
        }
        self.partial_message = remaining.to_vec();
        Ok(())
    }

    /// Returns an upper bound of the bytes that [`Self::seal`] appends for `plaintext_bytes`.
    #[must_use]
    pub const fn sealed_bytes_max(plaintext_bytes: usize) -> usize {
        // One more record may be a key update.
        let records = plaintext_bytes.div_ceil(PLAINTEXT_BYTES_MAX) + 1;
        plaintext_bytes + records * (HEADER_BYTES + EXPLICIT_NONCE_BYTES + TAG_BYTES)
    }

    /// Removes `length` bytes from the front of `plaintext`, and appends them to `out` as encrypted records.
    ///
    /// # Errors
    /// Returns an error if the key of a TLS 1.2 connection is used up, because that protocol cannot replace it.
    ///
    /// # Panics
    /// Panics if `plaintext` has fewer than `length` bytes.
    pub fn seal(&mut self, plaintext: &mut VecDeque<Bytes>, length: usize, out: &mut BytesMut) -> Result<(), Error> {
        if self.is_update_requested || self.sending.used_bytes >= KEY_USAGE_BYTES_MAX {
            self.update_sending_key(out)?;
        }
        for start in (0..length).step_by(PLAINTEXT_BYTES_MAX) {
            let record_bytes = PLAINTEXT_BYTES_MAX.min(length - start);
            self.encrypt(ContentType::ApplicationData, record_bytes, out, |out| {
                let mut missing = record_bytes;
                while missing > 0 {
                    let part = plaintext.front_mut().expect("the caller passes enough plaintext");
                    let count = missing.min(part.len());
                    out.extend_from_slice(&part[..count]);
                    part.advance(count);
                    missing -= count;
                    if part.is_empty() {
                        plaintext.pop_front();
                    }
                }
            })?;
        }
        Ok(())
    }

    /// Appends an alert to `out`. Nothing may be sent after it.
    ///
    /// # Errors
    /// Returns an error if the sequence numbers are used up.
    pub fn seal_alert(&mut self, alert: AlertDescription, out: &mut BytesMut) -> Result<(), Error> {
        let level = if alert == AlertDescription::CloseNotify { 1 } else { 2 };
        self.encrypt(ContentType::Alert, 2, out, |out| out.extend_from_slice(&[level, u8::from(alert)]))
    }

    fn update_sending_key(&mut self, out: &mut BytesMut) -> Result<(), Error> {
        if !self.is_tls13 {
            return Err(Error::General("the connection has sent as much data as one TLS 1.2 key allows".to_owned()));
        }
        let message = [KEY_UPDATE, 0, 0, 1, 0];
        self.encrypt(ContentType::Handshake, message.len(), out, |out| out.extend_from_slice(&message))?;
        self.is_update_requested = false;
        self.sending = TrafficKey::new(match &mut self.schedule {
            KeySchedule::Server(schedule) => schedule.update_tx_secret()?,
            KeySchedule::Client(schedule) => schedule.update_tx_secret()?,
        })?;
        Ok(())
    }

    /// Appends a record to `out`. `write` appends its `length` bytes of plaintext, which are then encrypted in place.
    pub(super) fn encrypt(
        &mut self,
        kind: ContentType,
        length: usize,
        out: &mut BytesMut,
        write: impl FnOnce(&mut BytesMut),
    ) -> Result<(), Error> {
        let (sequence, nonce) = self.sending.next_nonce()?;
        let payload_bytes = self.explicit_nonce_bytes + length + usize::from(self.is_tls13) + TAG_BYTES;
        let [high, low] = u16::try_from(payload_bytes).expect("a record is shorter than 64 KiB").to_be_bytes();
        let header = [u8::from(if self.is_tls13 { ContentType::ApplicationData } else { kind }), 3, 3, high, low];
        out.extend_from_slice(&header);
        out.extend_from_slice(&nonce[NONCE_LEN - self.explicit_nonce_bytes..]);
        let start = out.len();
        write(out);
        let (key, nonce) = (&self.sending.key, Nonce::assume_unique_for_key(nonce));
        let tag = if self.is_tls13 {
            out.put_u8(u8::from(kind));
            key.seal_in_place_separate_tag(nonce, Aad::from(header), &mut out[start..])
        } else {
            let aad = Aad::from(make_tls12_aad(sequence, kind, ProtocolVersion::TLSv1_2, length));
            key.seal_in_place_separate_tag(nonce, aad, &mut out[start..])
        };
        out.extend_from_slice(tag.map_err(|_| Error::EncryptError)?.as_ref());
        self.sending.used_bytes += u64::try_from(length + 2 * TAG_BYTES).expect("usize fits in u64");
        Ok(())
    }
}
