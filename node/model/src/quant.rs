//! Number formats of weights.

use clap::ValueEnum;
use serde::Serialize;

/// The format of the weights.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Quant {
    /// 16 bits.
    #[value(aliases = ["fp16", "bfloat16", "float16", "half", "none"])]
    Bf16,
    /// 8-bit floats.
    #[value(alias = "fp8_e4m3")]
    Fp8,
    /// 8-bit integers.
    #[value(alias = "w8a8")]
    Int8,
    /// 4-bit integers, as in AWQ and GPTQ.
    #[value(aliases = ["awq", "gptq", "w4a16", "nf4", "4bit"])]
    Int4,
    /// 4-bit floats in blocks of 32; of a MoE model, only the experts.
    Mxfp4,
    /// 4-bit floats in blocks of 16.
    #[value(alias = "fp4")]
    Nvfp4,
}

impl Quant {
    /// Bytes for one parameter, with its share of the scales.
    pub(crate) fn bytes(self) -> f64 {
        match self {
            Self::Bf16 => 2.0,
            Self::Fp8 | Self::Int8 => 1.002,
            Self::Int4 => 4.2 / 8.0,
            Self::Mxfp4 => 4.25 / 8.0,
            Self::Nvfp4 => 4.5 / 8.0,
        }
    }
}
