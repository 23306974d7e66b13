//! The signature algorithms that are accepted in certificates and handshakes.

use std::sync::LazyLock;

use p521::ecdsa::signature::hazmat::PrehashVerifier;
use ring::signature::{RSA_PSS_2048_8192_SHA256, RSA_PSS_2048_8192_SHA384, RSA_PSS_2048_8192_SHA512};
use ring::signature::{RsaParameters, UnparsedPublicKey};
use rustls::SignatureScheme;
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{AlgorithmIdentifier, InvalidSignature, SignatureVerificationAlgorithm, alg_id};
use sha2::{Digest, Sha224, Sha256, Sha384, Sha512};

type Algorithm = &'static dyn SignatureVerificationAlgorithm;

/// The identifier `ecdsa-with-SHA224` (RFC 5758).
const ECDSA_SHA224: AlgorithmIdentifier =
    AlgorithmIdentifier::from_slice(&[0x06, 0x08, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x04, 0x03, 0x01]);

/// The identifier `id-RSASSA-PSS` without parameters, which marks a key that may sign with any hash (RFC 4055).
const RSA_PSS_KEY: AlgorithmIdentifier =
    AlgorithmIdentifier::from_slice(&[0x06, 0x09, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x01, 0x0a]);

const P256_SHA512: Algorithm = &Ecdsa { curve: Curve::P256, id: alg_id::ECDSA_SHA512, hash: hash::<Sha512> };
const P384_SHA512: Algorithm = &Ecdsa { curve: Curve::P384, id: alg_id::ECDSA_SHA512, hash: hash::<Sha512> };
const P521_SHA224: Algorithm = &Ecdsa { curve: Curve::P521, id: ECDSA_SHA224, hash: hash::<Sha224> };
const P521_SHA256: Algorithm = &Ecdsa { curve: Curve::P521, id: alg_id::ECDSA_SHA256, hash: hash::<Sha256> };
const P521_SHA384: Algorithm = &Ecdsa { curve: Curve::P521, id: alg_id::ECDSA_SHA384, hash: hash::<Sha384> };
const P521_SHA512: Algorithm = &Ecdsa { curve: Curve::P521, id: alg_id::ECDSA_SHA512, hash: hash::<Sha512> };

/// A PSS key either has no parameters, or those of its signatures.
static RSA_PSS: [RsaPss; 6] = [
    RsaPss { key_id: RSA_PSS_KEY, id: alg_id::RSA_PSS_SHA256, parameters: &RSA_PSS_2048_8192_SHA256 },
    RsaPss { key_id: RSA_PSS_KEY, id: alg_id::RSA_PSS_SHA384, parameters: &RSA_PSS_2048_8192_SHA384 },
    RsaPss { key_id: RSA_PSS_KEY, id: alg_id::RSA_PSS_SHA512, parameters: &RSA_PSS_2048_8192_SHA512 },
    RsaPss { key_id: alg_id::RSA_PSS_SHA256, id: alg_id::RSA_PSS_SHA256, parameters: &RSA_PSS_2048_8192_SHA256 },
    RsaPss { key_id: alg_id::RSA_PSS_SHA384, id: alg_id::RSA_PSS_SHA384, parameters: &RSA_PSS_2048_8192_SHA384 },
    RsaPss { key_id: alg_id::RSA_PSS_SHA512, id: alg_id::RSA_PSS_SHA512, parameters: &RSA_PSS_2048_8192_SHA512 },
];

/// The algorithms of `ring`, followed by the ones above.
pub(crate) static ALGORITHMS: LazyLock<WebPkiSupportedAlgorithms> = LazyLock::new(|| {
    let ring = rustls::crypto::ring::default_provider().signature_verification_algorithms;
    let mut all = ring.all.to_vec();
    all.extend([P256_SHA512, P384_SHA512, P521_SHA224, P521_SHA256, P521_SHA384, P521_SHA512]);
    all.extend(RSA_PSS.iter().map(|algorithm| -> Algorithm { algorithm }));

    // TLS 1.3 uses only the first algorithm of a scheme. In TLS 1.2, an ECDSA scheme names the hash but not the curve.
    let mut mapping = ring.mapping.to_vec();
    for (scheme, algorithms) in &mut mapping {
        let addition = match scheme {
            SignatureScheme::ECDSA_NISTP256_SHA256 => P521_SHA256,
            SignatureScheme::ECDSA_NISTP384_SHA384 => P521_SHA384,
            _ => continue,
        };
        *algorithms = [*algorithms, &[addition]].concat().leak();
    }
    mapping.push((SignatureScheme::ECDSA_NISTP521_SHA512, &[P521_SHA512, P384_SHA512, P256_SHA512]));
    WebPkiSupportedAlgorithms { all: all.leak(), mapping: mapping.leak() }
});

#[derive(Clone, Copy, Debug)]
enum Curve {
    P256,
    P384,
    P521,
}

#[derive(Debug)]
struct Ecdsa {
    curve: Curve,
    id: AlgorithmIdentifier,
    hash: fn(&[u8]) -> [u8; 64],
}

/// Returns the hash as a big-endian integer of 512 bits. Only P-521 is paired with shorter hashes, and it uses all of
/// their bits, so the leading zeros do not change the result.
fn hash<D: Digest>(message: &[u8]) -> [u8; 64] {
    let digest = D::digest(message);
    let mut padded = [0; 64];
    padded[64 - digest.len()..].copy_from_slice(&digest);
    padded
}

impl Ecdsa {
    fn verify(&self, key: &[u8], message: &[u8], signature: &[u8]) -> Result<(), p521::ecdsa::Error> {
        let hash = (self.hash)(message);
        match self.curve {
            Curve::P256 => p256::ecdsa::VerifyingKey::from_sec1_bytes(key)?
                .verify_prehash(&hash, &p256::ecdsa::Signature::from_der(signature)?),
            Curve::P384 => p384::ecdsa::VerifyingKey::from_sec1_bytes(key)?
                .verify_prehash(&hash, &p384::ecdsa::Signature::from_der(signature)?),
            Curve::P521 => p521::ecdsa::VerifyingKey::from_sec1_bytes(key)?
                .verify_prehash(&hash, &p521::ecdsa::Signature::from_der(signature)?),
        }
    }
}

impl SignatureVerificationAlgorithm for Ecdsa {
    fn verify_signature(&self, key: &[u8], message: &[u8], signature: &[u8]) -> Result<(), InvalidSignature> {
        self.verify(key, message, signature).map_err(|_| InvalidSignature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        match self.curve {
            Curve::P256 => alg_id::ECDSA_P256,
            Curve::P384 => alg_id::ECDSA_P384,
            Curve::P521 => alg_id::ECDSA_P521,
        }
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.id
    }
}

/// RSA-PSS with a key that is restricted to it. rustls has `ring` verify these signatures only for general RSA keys.
#[derive(Debug)]
struct RsaPss {
    key_id: AlgorithmIdentifier,
    id: AlgorithmIdentifier,
    parameters: &'static RsaParameters,
}

impl SignatureVerificationAlgorithm for RsaPss {
    fn verify_signature(&self, key: &[u8], message: &[u8], signature: &[u8]) -> Result<(), InvalidSignature> {
        UnparsedPublicKey::new(self.parameters, key).verify(message, signature).map_err(|_| InvalidSignature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.key_id
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.id
    }
}
