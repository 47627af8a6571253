"""The method name under which admission control reports a rejected call."""

from unittest.mock import Mock

import grpc
import pytest

from trilith.base.clock import ManualClock
from trilith.base.rpc import intake
from trilith.base.rpc.tokens import TokenRejection


@pytest.mark.parametrize(
    ("retry_after_s", "code"),
    [(None, grpc.StatusCode.UNAUTHENTICATED), (1.0, grpc.StatusCode.RESOURCE_EXHAUSTED)],
)
def test_token_rejections_are_counted_under_the_method_name(monkeypatch, retry_after_s, code):
    monkeypatch.setattr(intake, "private_api_works", lambda: True)  # its self-test starts a server
    tokens = Mock(**{"rejection_reason.return_value": TokenRejection("why", retry_after_s)})
    rejected = Mock()
    interceptor = intake.AdmissionInterceptor(
        "trilith.Shop",
        ManualClock(),
        Mock(),
        turns=1,
        max_streams=100,
        max_bytes=1,
        tokens=tokens,
        rejected=rejected,
    )

    details = Mock(method="/trilith.Shop/Buy", invocation_metadata=())
    handler = interceptor.intercept_service(
        lambda _: grpc.unary_unary_rpc_method_handler(Mock()), details
    )
    with pytest.raises(grpc.RpcError):
        handler.stream_unary(iter(()), Mock(**{"abort.side_effect": grpc.RpcError}))
    rejected.assert_called_once_with("Buy", code)
