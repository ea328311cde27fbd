module sqlload

go 1.19
