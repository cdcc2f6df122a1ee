//! Keeps the requests of an access key to its limit (decision 0107).
//!
//! A request waits once its signature is verified, and its bytes wait on their way from and to the
//! connection. So the rest of the gateway sees a slow client, which keeps no memory that others need
//! (`calls/transfers`).

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use hyper::body::{Body, Frame, SizeHint};

use crate::client::Client;
use crate::consumers::RequestMeter;
use crate::metrics::CountedBody;
use crate::net::{Allowance, Allowances, Bill, Lane};
use crate::protocol::body::Inflow;
use crate::protocol::error::Error;
use crate::runtime;
use crate::types::limits::{Cost, LimitedKey};
use crate::types::objects::AccessKey;

/// Time between two questions for the limits. A transfer that is under way follows a new one too.
const ASK_PERIOD: Duration = Duration::from_secs(1);

pub(crate) struct AccessLimits {
    client: Client,
    allowances: Arc<Allowances>,
}

impl AccessLimits {
    pub(crate) fn new(client: Client) -> Self {
        Self { allowances: client.allowances_of_users(), client }
    }

    /// Keeps the limits as the cluster has them. Never returns.
    pub(crate) async fn follow(&self) {
        loop {
            match self.client.key_limits().await {
                Ok(limits) => self.allowances.follow(&limits),
                // No warning here: each request already warns if the cluster does not answer.
                Err(error) => logs::debug!(%error, "cannot fetch the limits: the known ones stay in force"),
            }
            runtime::sleep(ASK_PERIOD).await;
        }
    }

    /// Waits for the turn of a request. Its bytes count from now on.
    pub(crate) async fn admit(&self, access: &AccessKey, inflow: &mut Inflow) {
        let allowance = self.allowances.of(LimitedKey::AccessKey(access.id.clone()));
        allowance.bill(Cost::REQUEST, Lane::Now).await;
        inflow.allowance = Some(allowance);
    }
}

/// The body of an answer, whose frames leave when they are paid for. They count for its access key.
pub(crate) struct LimitedBody {
    body: CountedBody,
    allowance: Option<Allowance>,
    meter: Option<RequestMeter>,
    held: Option<Frame<Bytes>>,
    bill: Bill,
}

impl LimitedBody {
    pub(crate) fn new(body: CountedBody, allowance: Option<Allowance>, meter: Option<RequestMeter>) -> Self {
        Self { body, allowance, meter, held: None, bill: Bill::default() }
    }
}

impl Body for LimitedBody {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        let this = self.get_mut();
        if this.held.is_none() {
            let frame = match ready!(Pin::new(&mut this.body).poll_frame(cx)) {
                Some(Ok(frame)) => frame,
                end => return Poll::Ready(end),
            };
            let len = frame.data_ref().map_or(0, Bytes::len);
            if let Some(meter) = &this.meter {
                meter.sent(len);
            }
            if let Some(allowance) = &this.allowance {
                this.bill = allowance.bill(Cost::of_bytes(len), Lane::Now);
            }
            this.held = Some(frame);
        }
        ready!(this.bill.poll_unpin(cx));
        Poll::Ready(this.held.take().map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        self.held.is_none() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        if self.held.is_some() { SizeHint::new() } else { self.body.size_hint() }
    }
}
