//! The default of `--initial-advertise-peer-urls`.

use crate::{Invocation, parse};

#[test]
fn the_listed_url_replaces_only_a_default_that_would_be_refused() {
    let (listed, default) = ("http://192.0.2.1:2380", "http://localhost:2380");
    let explicit = "0.0.0.0:2380 --initial-advertise-peer-urls=http://localhost:2380";
    for (listen, url, expected) in [
        ("0.0.0.0:2380", listed, listed),
        ("0.0.0.0:2380", "http://127.0.0.1:2380", default),
        ("0.0.0.0:2381", listed, default),
        ("127.0.0.1:2380", listed, default),
        (explicit, listed, default),
    ] {
        let line = format!("--initial-cluster=default={url} --listen-peer-urls=http://{listen}");
        let Ok(Invocation::Serve(mut options)) = parse(line.split(' ').map(Into::into), []) else {
            panic!("{line} is refused");
        };
        options.cluster.adopt_listed_urls();
        assert_eq!(options.cluster.peer_urls, [expected], "{line}");
    }
}
