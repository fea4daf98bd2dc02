//! The libFuzzer entry point for [`quorate_fuzz::backup`]. It is empty outside `cargo fuzz`.
#![cfg_attr(fuzzing, no_main)]

#[cfg(fuzzing)]
libfuzzer_sys::fuzz_target!(|data: &[u8]| quorate_fuzz::backup(data));

#[cfg(not(fuzzing))]
fn main() {}
