//! Connects clients to the endpoints, and hides which API they use.

use std::io;
use std::rc::Rc;

use bytes::Bytes;

use crate::fan_out::{FanOut, Watcher};
use crate::plan::{Api, Plan, Target};
use crate::report::Failure;
use crate::timeout::within;
use crate::{http1, v2, v3};

pub(super) struct Dialer {
    templates: Vec<Session>,
}

impl Dialer {
    /// Resolves the endpoints. For v3, also opens `connections` to each and logs in.
    pub(super) async fn new(target: &Target, connections: usize) -> io::Result<Self> {
        let mut templates = Vec::new();
        let copies = if target.api == Api::V3 {
            connections
        } else {
            1
        };
        for url in (0..copies).flat_map(|_| &target.endpoints) {
            let template = within(target.timeout, async {
                Ok(match target.api {
                    Api::V2 => {
                        let endpoint = http1::Endpoint::resolve(url, target).await?;
                        Session::V2(v2::Session::new(Rc::new(endpoint), &target.prefix))
                    }
                    Api::V3 => Session::V3(Rc::new(v3::Session::connect(url, target).await?)),
                })
            });
            let named = |error: io::Error| io::Error::other(format!("{url}: {error}"));
            templates.push(template.await.map_err(named)?);
        }
        Ok(Self { templates })
    }

    pub(super) async fn session(&self, number: usize) -> io::Result<Session> {
        Ok(match &self.templates[number % self.templates.len()] {
            Session::V2(template) => Session::V2(template.connect().await?),
            Session::V3(shared) => Session::V3(Rc::clone(shared)),
        })
    }
}

pub(super) enum Session {
    V2(v2::Session),
    V3(Rc<v3::Session>),
}

impl Session {
    pub(super) async fn send(
        &mut self,
        plan: &Plan,
        number: u64,
        value: &Bytes,
    ) -> Result<(), Failure> {
        match self {
            Self::V2(session) => session.send(plan, number, value).await,
            // Boxed, so that the future of a v2 request stays small.
            Self::V3(session) => Box::pin(session.send(plan, number, value)).await,
        }
    }

    pub(super) async fn watch(self, fan_out: Rc<FanOut>) -> Result<Watcher, Failure> {
        match self {
            Self::V2(session) => session.watch(fan_out).await,
            Self::V3(session) => session.watch(fan_out).await,
        }
    }

    pub(super) fn v3(&self) -> io::Result<&Rc<v3::Session>> {
        match self {
            Self::V2(_) => Err(io::Error::other("this workload needs the v3 API")),
            Self::V3(session) => Ok(session),
        }
    }

    pub(super) async fn delete_all(self) -> Result<(), Failure> {
        match self {
            Self::V2(session) => session.delete_all().await,
            Self::V3(session) => session.delete_all().await,
        }
    }
}
