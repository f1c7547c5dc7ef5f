CREATE TABLE photos (
    id uuid PRIMARY KEY,
    key text NOT NULL UNIQUE,
    state text NOT NULL,
    fencing_token bigint NOT NULL
);
