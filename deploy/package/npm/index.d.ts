export interface BrokerOptions {
  /** The number of brokers. The default is 1. */
  brokers?: 1 | 3;
  /** Configuration keys, such as `kafka.partitions`. */
  settings?: Record<string, string | number | boolean | string[]>;
}

/** One broker or a cluster. It also stops when this process exits. */
export interface Broker {
  /** The Kafka addresses. */
  readonly brokers: string[];
  /** The same addresses, separated by commas. */
  readonly bootstrapServers: string;
  /** The gRPC addresses, separated by commas. */
  readonly grpc: string;
  /** The address of the first broker's console and metrics. */
  readonly http: string;
  /** The URL of the first broker's schema registry. */
  readonly registryUrl: string;
  /** The URL of the first broker's HTTP API for records and queues. */
  readonly restUrl: string;
  /** Contains each broker's data and log until the brokers stop. */
  readonly dataDir: string;
  /** Kills a broker with SIGKILL. IDs start at 1, which is the default. */
  kill(id?: number): Promise<void>;
  /** Starts a broker again with its data and ports, after killing it if necessary. */
  restart(id?: number): Promise<void>;
  /** Stops all brokers and deletes their data. */
  stop(): Promise<void>;
}

/** Starts temporary brokers and waits until they are ready. */
export function startBroker(options?: BrokerOptions): Promise<Broker>;
