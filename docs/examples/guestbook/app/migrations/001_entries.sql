CREATE TABLE entries (
    id bigserial PRIMARY KEY,
    message text NOT NULL,
    words integer
);
