//! The first bytes of values. No number or bool of MessagePack begins with one of them.

pub const NONE: u8 = 0x80;
pub const UNIT: u8 = 0x81;
pub const SOME: u8 = 0x82;
pub const NEWTYPE: u8 = 0x83;
pub const CHAR: u8 = 0x84;
pub const U128: u8 = 0x85;
pub const I128: u8 = 0x86;
pub const TEXT: u8 = 0x87;
pub const BYTES: u8 = 0x88;
pub const SEQUENCE: u8 = 0x89;
pub const RUN: u8 = 0x8a;
pub const MAP: u8 = 0x8b;
pub const END: u8 = 0x8c;
