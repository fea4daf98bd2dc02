//! Authorizes a request of either API by running core's [`Authorization`] state machine, which
//! decides when to verify credentials, catch up with the leader, submit or deny.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use quorate_core::RequestError;
use quorate_core::session::{Authorization, Completion, Denial, Need, Permit, Step};
use quorate_core::store::Auth;
use quorate_runtime::Node;
use tokio::time::timeout;

const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) trait Verifier: Sync {
    /// The error with which the request's API refuses it.
    type Error: From<Denial>;

    /// Verifies the credentials against `auth`, and calls [`Authorization::identified`].
    fn verify(
        &self,
        authorization: &mut Authorization,
        auth: Arc<Auth>,
        need: Need<'_>,
    ) -> impl Future<Output = Result<(), Self::Error>> + Send;
}

/// Authorizes a request and submits it, again if users or roles change in between. Returns the
/// last result of `submit`, which `completion` classifies.
pub(crate) async fn run<V: Verifier, F: Future>(
    node: &Node,
    verifier: &V,
    need: Need<'_>,
    submit: impl FnMut(Permit) -> F,
    completion: fn(&F::Output) -> Completion<'_>,
) -> Result<F::Output, V::Error> {
    let authorization = &mut Authorization::default();
    run_with(authorization, node, verifier, need, submit, completion).await
}

/// As [`run`], for a caller that inspects `authorization` afterwards.
pub(crate) async fn run_with<V: Verifier, F: Future>(
    authorization: &mut Authorization,
    node: &Node,
    verifier: &V,
    need: Need<'_>,
    mut submit: impl FnMut(Permit) -> F,
    completion: fn(&F::Output) -> Completion<'_>,
) -> Result<F::Output, V::Error> {
    let mut result = None;
    loop {
        match authorization.poll(node.auth_version()) {
            Step::Identify => {
                if let Some(recovered) = node.recovered_auth() {
                    Box::pin(check_recovered(node, verifier, need, recovered)).await?;
                }
                verifier.verify(authorization, node.auth(), need).await?;
            }
            // Boxed to keep the future of an allowed request small.
            Step::CatchUp => Box::pin(try_catch_up(node)).await,
            Step::Submit(permit) => {
                let output = submit(permit).await;
                authorization.completed(need, completion(result.insert(output)));
            }
            Step::Respond => return Ok(result.expect("a response follows a submission")),
            Step::Deny(denial) => return Err(denial.into()),
        }
    }
}

/// After a restart, also checks the request against the users and roles that are in the log but not
/// yet applied again, so that a restart cannot undo a revocation. See [`Node::recovered_auth`].
async fn check_recovered<V: Verifier>(
    node: &Node,
    verifier: &V,
    need: Need<'_>,
    recovered: Arc<Auth>,
) -> Result<(), V::Error> {
    let denial = match check(verifier, recovered, need).await? {
        Ok(permit) => match check(verifier, node.auth(), need).await? {
            // A v2 permission may cover a path only as a key or only as a directory (its kinds).
            // The request runs under the applied roles, so deny it if those allow a kind that the
            // recovered roles do not.
            Ok(applied) if !permit.kinds().includes(applied.kinds()) => Denial::Forbidden,
            Ok(_) | Err(_) => return Ok(()),
        },
        Err(denial) => denial,
    };
    try_catch_up(node).await;
    // Once that part of the log is applied, the ordinary check decides.
    match node.recovered_auth() {
        Some(_) => Err(denial.into()),
        None => Ok(()),
    }
}

pub(crate) async fn check<V: Verifier>(
    verifier: &V,
    auth: Arc<Auth>,
    need: Need<'_>,
) -> Result<Result<Permit, Denial>, V::Error> {
    let (mut authorization, version) = (Authorization::default(), auth.changed());
    loop {
        match authorization.poll(version) {
            Step::Identify => {
                let auth = Arc::clone(&auth);
                verifier.verify(&mut authorization, auth, need).await?;
            }
            Step::CatchUp => {}
            Step::Submit(permit) => return Ok(Ok(permit)),
            Step::Deny(denial) => return Ok(Err(denial)),
            Step::Respond => unreachable!("nothing was submitted"),
        }
    }
}

/// Authorizes a request that the caller carries out itself.
pub(crate) async fn admit<V: Verifier>(
    node: &Node,
    verifier: &V,
    need: Need<'_>,
) -> Result<Permit, V::Error> {
    run(node, verifier, need, ready, |_| Completion::Done).await
}

/// Classifies the result of a submission that may have failed before it reached the member.
pub(crate) const fn proposed<T, E>(result: &Result<Result<T, RequestError>, E>) -> Completion<'_> {
    match result {
        Ok(Err(error)) => Completion::Failed(error),
        Ok(Ok(_)) | Err(_) => Completion::Done,
    }
}

/// Brings this member up to date, unless it cannot reach a quorum promptly.
pub(crate) async fn try_catch_up(node: &Node) {
    let _ = timeout(CATCH_UP_TIMEOUT, node.catch_up()).await;
}
