//! Handles InitProducerId, which assigns producer ids to idempotent producers. Transactions are not supported.

use std::rc::Rc;

use sakia_io::oneshot;
use sakia_network::connection::{Request, Response};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::init_producer_id::{InitProducerIdRequest, InitProducerIdResponse};

use super::{ApiContext, decode, respond};
use crate::cluster::messages::ControlMessage;

pub(super) async fn handle(context: Rc<ApiContext>, request: Request) -> Response {
    let body: InitProducerIdRequest = match decode(&request) {
        Ok(body) => body,
        Err(close) => return close,
    };
    let response = if body.transactional_id.is_some() {
        // Return a fatal error, because clients would retry a retriable one forever.
        error_response(ErrorCode::TransactionalIdAuthorizationFailed)
    } else {
        match producer_id(&context).await {
            Ok(producer_id) => InitProducerIdResponse { producer_id, producer_epoch: 0, ..Default::default() },
            Err(code) => error_response(code),
        }
    };
    respond(&request, &response)
}

fn error_response(code: ErrorCode) -> InitProducerIdResponse {
    InitProducerIdResponse { error_code: code.code(), producer_id: -1, producer_epoch: -1, ..Default::default() }
}

async fn producer_id(context: &ApiContext) -> Result<i64, ErrorCode> {
    let (reply, receiver) = oneshot();
    let unavailable = ErrorCode::CoordinatorNotAvailable;
    context.control.send(ControlMessage::GenerateProducerId { reply }).await.map_err(|_| unavailable)?;
    receiver.await.ok_or(unavailable)?
}
