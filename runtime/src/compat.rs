//! Names from earlier releases, kept so that programs written against them still compile.

pub use crate::storage::directory::state::is_initialized as is_born;
pub use crate::util::dns_cache::DnsCache as Names;
pub use crate::util::log_throttle::LogThrottle as News;

impl<K: Ord> News<K> {
    #[doc(hidden)]
    pub fn is_news(&self, what: K) -> bool {
        self.allow(what)
    }
}
