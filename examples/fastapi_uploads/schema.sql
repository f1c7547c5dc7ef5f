CREATE TABLE IF NOT EXISTS uploads (
    id     uuid PRIMARY KEY,
    state  text NOT NULL DEFAULT 'pending' CHECK (state IN ('pending', 'confirmed', 'deleted')),
    sha256 text  -- the result of the background job
);
CREATE INDEX IF NOT EXISTS uploads_to_process ON uploads (id) WHERE state = 'confirmed' AND sha256 IS NULL;
