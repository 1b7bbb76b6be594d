-- The tables as an earlier release of the example created them.
CREATE TABLE IF NOT EXISTS subscriptions (customer bigint PRIMARY KEY, price bigint NOT NULL);
CREATE TABLE IF NOT EXISTS charges (
    key text PRIMARY KEY, -- also the provider's idempotency key
    customer bigint NOT NULL,
    month text NOT NULL,
    price bigint NOT NULL, -- of the subscription, once this charge is paid
    cents bigint NOT NULL,
    status text NOT NULL DEFAULT 'pending', -- then paid, declined or disputed
    created timestamptz NOT NULL DEFAULT now()
);
CREATE INDEX IF NOT EXISTS by_month ON charges (customer, month);
CREATE UNIQUE INDEX IF NOT EXISTS one_pending ON charges (customer) WHERE status = 'pending';
CREATE TABLE IF NOT EXISTS disputes (event text PRIMARY KEY, charge text NOT NULL);
