//! `POST /api/orders`: passes an operator's order for the cluster (`haypile_cluster::orders`) to the registry.
//!
//! It needs a login (`login.rs`). Must not know what orders mean.

use super::login::{self, LoginThrottle, Refused, refused};
use haypile_base::limits;
use haypile_cluster::orders::{Order, Proposal, give, propose};
use haypile_cluster::registry::AnyRegistry;
use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper::body::Incoming;
use hyper::{Request, StatusCode};
use tokio::time::timeout;

/// `registry`: that of the node's cluster, and where the node is reached. None: it is in no cluster.
pub async fn answer(
    door: &LoginThrottle,
    registry: Option<(AnyRegistry, String)>,
    request: Request<Incoming>,
) -> Result<Proposal, Refused> {
    let headers = request.headers();
    login::check_origin(headers)?;
    let Some((registry, address)) = registry else {
        return refused(StatusCode::CONFLICT, "this node is in no cluster, or it is starting");
    };
    let is_plan = is_plan(request.uri().query())?;
    let user = door.log_in(headers)?;
    let order = read(request.into_body()).await?;
    let by = format!("{user} at {address}");
    // The order runs on if its client disconnects: half an order is worse than one whose result is not read.
    let done = tokio::task::spawn_local(async move {
        match is_plan {
            true => propose(&*registry, &order).await,
            false => give(&*registry, &order, &by).await,
        }
    });
    match timeout(limits::ADMIN_ORDER_WAIT, done).await {
        Ok(Ok(done)) => done.map_err(|why| Refused(StatusCode::CONFLICT, why)),
        Ok(Err(error)) => refused(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()),
        Err(_) if is_plan => refused(StatusCode::GATEWAY_TIMEOUT, "the registry does not answer"),
        Err(_) => {
            let why = "the registry does not answer: the events will show whether this was done";
            refused(StatusCode::GATEWAY_TIMEOUT, why)
        }
    }
}

/// Whether only the plan is wanted. A misspelt request for the plan must not run the order.
fn is_plan(query: Option<&str>) -> Result<bool, Refused> {
    match query {
        None => Ok(false),
        Some("plan") => Ok(true),
        Some(_) => refused(StatusCode::BAD_REQUEST, "behind the question mark only `plan` is known"),
    }
}

async fn read(body: Incoming) -> Result<Order, Refused> {
    let body = Limited::new(body, limits::ADMIN_ORDER_MAX_BYTES).collect();
    let body = match timeout(limits::ADMIN_REQUEST_WAIT, body).await {
        Ok(Ok(body)) => body.to_bytes(),
        Ok(Err(error)) if error.is::<LengthLimitError>() => {
            return refused(StatusCode::PAYLOAD_TOO_LARGE, "the order is too long");
        }
        Ok(Err(error)) => return refused(StatusCode::BAD_REQUEST, error.to_string()),
        Err(_) => return refused(StatusCode::REQUEST_TIMEOUT, "the order takes too long to arrive"),
    };
    serde_json::from_slice(&body)
        .map_err(|error| Refused(StatusCode::BAD_REQUEST, format!("no order: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_asks_for_the_plan_in_another_way_gives_no_order() {
        let is_plan = |query| is_plan(query).ok();
        assert_eq!([None, Some("plan")].map(is_plan), [Some(false), Some(true)]);
        assert_eq!(["", "plan=1", "Plan", "plan&x"].map(|query| is_plan(Some(query))), [None; 4]);
    }
}
