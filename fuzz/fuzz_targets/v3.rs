//! libFuzzer over [`quorate_fuzz::v3`].
#![cfg_attr(fuzzing, no_main)]

#[cfg(fuzzing)]
libfuzzer_sys::fuzz_target!(|data: &[u8]| quorate_fuzz::v3(data));

#[cfg(not(fuzzing))]
fn main() {}
