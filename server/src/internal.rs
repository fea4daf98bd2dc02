//! Items for this project's executable, tests and fuzz targets. Any release may change them.

#[cfg(runbooks_in_main)]
pub use crate::console::set_runbooks;
pub use crate::gateway::{Gateway, GatewayError};
pub use crate::program::main;

/// The parsers that the fuzz targets call.
pub mod fuzzing {
    pub use crate::http::fuzzing::lenient_authority;
    pub use crate::http::lenient::LenientStream;
    pub use crate::v3::fuzzing::Method;

    /// The parts of a v2 request, and the JSON of its response.
    pub mod v2 {
        pub use crate::http::json::string as write_json_string;
        pub use crate::v2::error::Error;
        pub use crate::v2::mime::parse as parse_media_type;
        pub use crate::v2::params::{Params, is_form};
        pub use crate::v2::path::{
            cleaned as cleaned_path, decode as decode_path, encode as encode_path,
        };
    }
}
