//! The libFuzzer entry point for [`quorate_fuzz::v3`]. It is empty outside `cargo fuzz`.
#![cfg_attr(fuzzing, no_main)]

#[cfg(fuzzing)]
libfuzzer_sys::fuzz_target!(|data: &[u8]| quorate_fuzz::v3(data));

#[cfg(not(fuzzing))]
fn main() {}
