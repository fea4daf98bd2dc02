//! The released interface of [`Replica`](crate::Replica), adapted to the one in [`crate::replica`].
//! It keeps working for released programs, but gains nothing new and is hidden from rustdoc.

mod input;
mod methods;
mod output;

pub use input::Input;
pub use output::Output;
