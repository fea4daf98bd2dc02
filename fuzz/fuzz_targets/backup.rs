//! libFuzzer over [`quorate_fuzz::backup`].
#![cfg_attr(fuzzing, no_main)]

#[cfg(fuzzing)]
libfuzzer_sys::fuzz_target!(|data: &[u8]| quorate_fuzz::backup(data));

#[cfg(not(fuzzing))]
fn main() {}
