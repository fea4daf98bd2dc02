//! The released way to open a [`Router`].

use std::sync::Arc;

use super::app_state::App;
use crate::member::Member;
use crate::proxy::Proxy;
use crate::router::Router;

/// What serves a router's requests.
#[derive(Debug)]
pub enum Backend {
    /// A local member.
    Member(Box<App>),
    /// A proxy to other servers.
    Proxy(Arc<Proxy>),
}

impl Router {
    /// Starts serving requests. A member opened this way has no v3 API and no memory budget.
    ///
    /// # Panics
    /// If the router is already open.
    pub fn open(&self, backend: Backend) {
        match backend {
            Backend::Member(app) => self.open_without_v3(Member::from(&*app)),
            Backend::Proxy(proxy) => self.open_proxy(proxy),
        }
    }
}
