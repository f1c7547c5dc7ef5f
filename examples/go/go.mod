// The stubs are generated into v1/, and their import path is garbagetruck/v1.
module garbagetruck

go 1.19
