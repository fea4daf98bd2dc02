//! Fuzzes the parsing of v2 query strings, forms and paths.

use http::Method;
use quorate::internal::fuzzing::v2::{
    Error, Params, cleaned_path, decode_path, encode_path, is_form, parse_media_type,
    write_json_string,
};
use quorate_core::store::Path;
use serde_json::Value as Json;

const VALUE_BYTES_MAX: usize = 64;

/// Parses the input as five lines: path, query, method, content type and body (the remainder).
/// Checks that each is parsed or rejected, and that parameters mean the same in the query and in
/// the form.
pub fn v2(data: &[u8]) {
    let mut lines = data.splitn(5, |&b| b == b'\n');
    let mut line = || lines.next().unwrap_or_default();
    let (path, query, method, content_type, form) = (line(), line(), line(), line(), line());
    check_path(path);
    let method = Method::from_bytes(method).unwrap_or(Method::PUT);
    match is_form(&method, Some(content_type)) {
        Ok(has_form) => check_params(&method, query, has_form.then_some(form)),
        Err(error) => check_error(&error),
    }
    check_params(&method, query, Some(form));
    if let Ok(media) = parse_media_type(content_type) {
        assert!(!media.is_empty() && media.len() <= content_type.len());
    }
    let mut text = Vec::new();
    write_json_string(&mut text, form);
    check_json(&text);
}

/// Path encoding round-trips, cleaning is idempotent, and a clean path is a key unless too long.
fn check_path(raw: &[u8]) {
    let mut encoded = Vec::new();
    encode_path(raw, &mut encoded);
    let round_tripped = decode_path(&encoded).expect("an encoded path decodes");
    assert_eq!(round_tripped, raw);
    let Ok(decoded) = decode_path(raw) else {
        return;
    };
    assert!(decoded.len() <= raw.len());
    let clean = cleaned_path(&decoded).unwrap_or_else(|| decoded.to_vec());
    assert_eq!(
        cleaned_path(&clean),
        None,
        "cleaning a path twice changes nothing"
    );
    let key = clean.strip_suffix(b"/").filter(|key| !key.is_empty());
    let key = key.unwrap_or(&clean);
    let depth = key.split(|&byte| byte == b'/').count() - 1;
    let is_short = key.len() <= Path::BYTES_MAX && depth <= Path::NAMES_MAX;
    // A key's depth times its length is limited too.
    let fits = is_short && depth * key.len() <= Path::WAY_MAX;
    assert_eq!(
        Path::new(key).is_some(),
        fits,
        "a clean path is a key unless it is too long"
    );
}

/// Checks the parsed parameters, and that moving the form into the query does not change them.
fn check_params(method: &Method, query: &[u8], form: Option<&[u8]>) {
    let parsed = Params::read(method, query, form, VALUE_BYTES_MAX);
    match &parsed {
        Ok(params) => {
            assert!(
                params.value.len() <= VALUE_BYTES_MAX,
                "the value respects its limit"
            );
            assert_ne!(params.prev_value.as_deref(), Some(&b""[..]));
            assert!(!params.wait || method == Method::GET);
        }
        Err(error) => check_error(error),
    }
    // The form takes precedence over the query, as it would if both were joined in that order.
    let joined = [form.unwrap_or_default(), query].join(&b'&');
    let from_query = Params::read(method, &joined, None, VALUE_BYTES_MAX);
    assert_eq!(
        from_query.is_ok(),
        parsed.is_ok(),
        "the form and the query accept the same parameters"
    );
    if let (Ok(from_query), Ok(parsed)) = (from_query, parsed) {
        assert_eq!(
            from_query, parsed,
            "parameters mean the same in the form and in the query"
        );
    }
}

fn check_error(error: &Error) {
    check_json(&error.document());
}

fn check_json(text: &[u8]) {
    let parsed: Result<Json, _> = serde_json::from_slice(text);
    assert!(
        parsed.is_ok(),
        "expected valid JSON: {}",
        text.escape_ascii()
    );
}
