//! The released interface of [`Replica`](crate::Replica), adapted to the one in [`crate::replica`].

mod input;
mod methods;
mod output;

pub use input::Input;
pub use output::Output;
