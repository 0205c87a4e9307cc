//! `--key-as` and `--value-as`: the formats of Kafka's serializers for numbers.

use clap::ValueEnum;
use serde_json::Value;

use crate::json::{Decoded, DecodedPart};

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(super) enum Scalar {
    /// A signed integer of 1, 2, 4 or 8 bytes.
    Int,
    /// An unsigned integer of 1, 2, 4 or 8 bytes.
    Uint,
    /// A floating-point number of 4 or 8 bytes.
    Float,
    /// Any bytes.
    Hex,
}

impl Scalar {
    pub(super) fn decode(self, bytes: &[u8], as_json: bool) -> Decoded {
        let bits = bytes
            .iter()
            .fold(0, |bits, byte| (bits << 8) | u64::from(*byte));
        let (name, text) = match (self, bytes.len()) {
            (Scalar::Hex, _) => (
                "hex",
                bytes.iter().map(|byte| format!("{byte:02x}")).collect(),
            ),
            (Scalar::Int, len @ (1 | 2 | 4 | 8)) => {
                let unused = 64 - 8 * len;
                (
                    "int",
                    ((bits << unused).cast_signed() >> unused).to_string(),
                )
            }
            (Scalar::Uint, 1 | 2 | 4 | 8) => ("uint", bits.to_string()),
            (Scalar::Float, 4) => ("float", f32::from_bits(bits as u32).to_string()),
            (Scalar::Float, 8) => ("float", f64::from_bits(bits).to_string()),
            (_, len) => return Err(format!("{len} bytes are not such a number")),
        };
        let is_number = !matches!(self, Scalar::Hex) && text.parse().is_ok_and(f64::is_finite);
        Ok(DecodedPart {
            // This keeps `produce` from storing the text in place of the bytes.
            schema_id: name.into(),
            json: if as_json && !is_number {
                Value::from(text).to_string()
            } else {
                text
            },
            message: None,
        })
    }
}
