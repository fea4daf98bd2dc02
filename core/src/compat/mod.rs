//! The interface of [`Replica`](crate::Replica) in the first releases, adapted to the one in
//! [`crate::replica`]. It keeps working for released programs, but gains nothing new and is hidden
//! from rustdoc.

mod input;
mod methods;
mod output;

pub use input::Input;
pub use output::Output;
