//! Conversions for the types that a plan stores as text.

/// Converts to and from `String`, as serde's `into` and `try_from` attributes need.
macro_rules! convert_via_text {
    ($($type:ty),*) => {$(
        impl From<$type> for String {
            fn from(value: $type) -> Self {
                value.to_string()
            }
        }

        impl TryFrom<String> for $type {
            type Error = String;

            fn try_from(text: String) -> Result<Self, String> {
                text.parse()
            }
        }
    )*};
}

pub(crate) use convert_via_text;
