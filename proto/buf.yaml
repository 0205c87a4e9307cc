version: v2
lint:
  use:
    - STANDARD
  # Released names cannot change without breaking generated code.
  ignore_only:
    # Some calls share a response, or return a resource such as an operation directly.
    RPC_REQUEST_RESPONSE_UNIQUE: &shared_responses
      - timberline/internal/v1/peer.proto
      - timberline/v1/admin.proto
      - timberline/v1/backup.proto
      - timberline/v1/delay.proto
      - timberline/v1/group.proto
      - timberline/v1/queue.proto
      - timberline/v1/registry.proto
      - timberline/v1/transaction.proto
    RPC_RESPONSE_STANDARD_NAME: *shared_responses
    # The stream between brokers is named after its messages.
    RPC_REQUEST_STANDARD_NAME:
      - timberline/internal/v1/peer.proto
    # The zero value of these enums is a real default.
    ENUM_ZERO_VALUE_SUFFIX:
      - timberline/internal/v1/queues.proto
      - timberline/v1/queue.proto
