//! Signing and key exchange on the curve P-521.

use std::sync::Arc;

use p521::ecdsa::Signature;
use p521::ecdsa::signature::Signer as _;
use p521::{PublicKey, SecretKey};
use ring::rand::{SecureRandom, SystemRandom};
use rustls::crypto::{ActiveKeyExchange, GetRandomFailed, SharedSecret, SupportedKxGroup};
use rustls::pki_types::{SubjectPublicKeyInfoDer, alg_id};
use rustls::sign::{Signer, SigningKey, public_key_to_spki};
use rustls::{Error, NamedGroup, PeerMisbehaved, SignatureAlgorithm, SignatureScheme};

const SCALAR_BYTES: usize = 66;

/// The first byte of an uncompressed point, which is the only form that TLS allows (RFC 8422, section 5.1.2).
const UNCOMPRESSED: u8 = 4;

/// Returns the key whose private scalar is the big-endian integer `scalar`, or `None` if that is out of range.
pub fn p521_signing_key(scalar: &[u8]) -> Option<Arc<dyn SigningKey>> {
    Some(Arc::new(PrivateKey(p521::ecdsa::SigningKey::from_slice(scalar).ok()?)))
}

#[derive(Clone, Debug)]
struct PrivateKey(p521::ecdsa::SigningKey);

impl SigningKey for PrivateKey {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        if offered.contains(&self.scheme()) { Some(Box::new(self.clone())) } else { None }
    }

    fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'_>> {
        Some(public_key_to_spki(&alg_id::ECDSA_P521, self.0.verifying_key().to_sec1_bytes()))
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        SignatureAlgorithm::ECDSA
    }
}

impl Signer for PrivateKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        let signature: Signature = self.0.try_sign(message).map_err(|error| Error::General(error.to_string()))?;
        Ok(signature.to_der().as_bytes().to_vec())
    }

    fn scheme(&self) -> SignatureScheme {
        SignatureScheme::ECDSA_NISTP521_SHA512
    }
}

/// ECDHE on P-521. With TLS 1.2, a server uses a P-521 certificate only if the client offers this group.
#[derive(Debug)]
pub(crate) struct KeyExchangeGroup;

impl SupportedKxGroup for KeyExchangeGroup {
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, Error> {
        let mut scalar = [0; SCALAR_BYTES];
        SystemRandom::new().fill(&mut scalar).map_err(|_| GetRandomFailed)?;
        // A random integer of 521 bits is out of range with a probability of less than 2^-260.
        scalar[0] &= 1;
        let secret = SecretKey::from_slice(&scalar).map_err(|_| GetRandomFailed)?;
        let public = secret.public_key().to_sec1_bytes();
        Ok(Box::new(KeyExchange { secret, public }))
    }

    fn name(&self) -> NamedGroup {
        NamedGroup::secp521r1
    }
}

struct KeyExchange {
    secret: SecretKey,
    public: Box<[u8]>,
}

impl ActiveKeyExchange for KeyExchange {
    fn complete(self: Box<Self>, peer: &[u8]) -> Result<SharedSecret, Error> {
        if peer.first() != Some(&UNCOMPRESSED) {
            return Err(PeerMisbehaved::InvalidKeyShare.into());
        }
        let peer = PublicKey::from_sec1_bytes(peer).map_err(|_| PeerMisbehaved::InvalidKeyShare)?;
        let shared = p521::ecdh::diffie_hellman(self.secret.to_nonzero_scalar(), peer.as_affine());
        Ok(SharedSecret::from(&shared.raw_secret_bytes()[..]))
    }

    fn pub_key(&self) -> &[u8] {
        &self.public
    }

    fn group(&self) -> NamedGroup {
        NamedGroup::secp521r1
    }
}
